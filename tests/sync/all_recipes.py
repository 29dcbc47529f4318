"""Creates each kind of object that a store returns."""

RECIPES = {
    "Lock": lambda store, name: store.lock(name),
    "Semaphore": lambda store, name: store.semaphore(name, 2),
    "ReadLock": lambda store, name: store.read_lock(name),
    "WriteLock": lambda store, name: store.write_lock(name),
    "Election": lambda store, name: store.election(name),
    "Term": lambda store, name: store.election(name).lead(),
    "Queue": lambda store, name: store.queue(name),
    "QueueClaim": lambda store, name: store.queue(name).take(),
    "Schedule": lambda store, name: store.schedule(name, every=60),
    "Counter": lambda store, name: store.counter(name),
    "Cache": lambda store, name: store.cache(name, max_entries=1, max_bytes=1000),
    "Map": lambda store, name: store.map(name, int),
    "Mirror": lambda store, name: store.map(name, int).mirror(),
    "Group": lambda store, name: store.group(name),
    "Barrier": lambda store, name: store.barrier(name),
}
