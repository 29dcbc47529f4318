"""A worker that forks with every kind of connection open: ``python forking_worker.py OPTIONS``.

It uses the async store and then the blocking one, and prints what it and its children have seen.
"""

import asyncio
import contextlib
import json
import os
import stat
import sys

from clusterconsensus import Settings, sync
from clusterconsensus.store import Store

OPTIONS = json.loads(sys.argv[1]) | {"settings": Settings(submit_timeout_seconds=120)}


def resources():
    """Return the inodes of this process's sockets, and of its files in the member's directory."""
    files = {each.inode() for each in os.scandir(OPTIONS["directory"]) if each.is_file()}
    found = set()
    for descriptor in range(3, 256):
        with contextlib.suppress(OSError):
            status = os.fstat(descriptor)
            if stat.S_ISSOCK(status.st_mode) or status.st_ino in files:
                found.add(status.st_ino)
    return found


def report(name, value):
    print(json.dumps({name: value}), flush=True)


async def fork_async():
    unrelated = resources()
    async with Store("a", **OPTIONS) as store, store.lock("async", ttl=600) as lock:
        async with store.watch("n") as watch:
            await asyncio.gather(*(store.put("n", "") for _ in range(20)))  # these use HTTP
            await anext(watch)
            for _ in range(3):  # a lone caller uses the line
                await store.get("n")
            own = resources() - unrelated
            if not os.fork():
                report("async child keeps", len(own & resources()))
                os._exit(0)
            await asyncio.to_thread(os.wait)
            await store.put("n", "later")
            while (await anext(watch))[1][0].kv.value != b"later":
                pass
        report("async parent", [len(own) >= 2, bool(await store.entry(lock.key))])


def fork_blocking():
    thread = sync.LoopThread()
    thread.__enter__().call(lambda: asyncio.sleep(0))
    unrelated = resources()  # with the socket that wakes the thread's event loop
    store = sync.Store("a", **OPTIONS, loop_thread=thread)
    counter, lock = store.counter("sum"), store.lock("blocking", ttl=600)
    assert lock.acquire()
    settings = store.map("settings", int).mirror()
    sums = [counter.add() for _ in range(3)]
    assert dict(settings) == {}
    own = resources() - unrelated
    if not os.fork():
        report("blocking child keeps", len(own & resources()))
        report("blocking child", [counter.add(), store.lock("blocking").acquire(timeout=0)])
        sys.exit()  # closes the child's store, which must not release the parent's lock
    os.wait()
    report("blocking parent", [len(own) >= 2, bool(store.entry(lock.key)), [*sums, counter.add()]])
    lock.release()


asyncio.run(fork_async())
fork_blocking()
