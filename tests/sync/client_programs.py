"""Programs that use a blocking client: ``python client_programs.py NAME ADDRESS``."""

import os
import sys

if sys.argv[1] == "greenlets":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import time

from clusterconsensus import ParticipantClosedError
from clusterconsensus.store.caller import key_store
from clusterconsensus.sync import StoreClient, lazy_bridge

# On a busy machine, an exit that gives up its releases would leave leases of ten minutes.
key_store.CLOSE_SECONDS = lazy_bridge.EXIT_SECONDS = 120.0

store = StoreClient([sys.argv[2]])
hits, lock = store.counter("hits"), store.lock("job", ttl=600)


def in_children(work):
    children = []
    for _ in range(2):
        children.append(os.fork())
        if not children[-1]:
            work()
            sys.exit()
    assert [os.waitpid(child, 0)[1] for child in children] == [0, 0]


def forks():
    def inherits_nothing():
        assert not lock.held
        assert not lease.alive
        assert not lock.acquire(timeout=0)
        try:
            next(watch)
        except ParticipantClosedError:
            hits.add()

    in_children(hits.add)  # before the first use
    watch = store.watch("key")
    with lock:
        lease = lock.lease
        in_children(inherits_nothing)
        assert store.entry(lock.key) is not None
    store.put("key", "value")
    assert next(watch)[1][0].kv.value == b"value"
    assert hits.value() == 4
    return mirrors_and_schedules()


def greenlets():
    import gevent

    def work():
        with lock:
            assert asyncio._get_running_loop() is None
            count = int(store.get("count") or 0)
            time.sleep(0.001)
            store.put("count", str(count + 1))

    with lock:
        waiter = gevent.spawn(work)
        while len(lock.contenders()) < 2:
            time.sleep(0.001)
        waiter.kill()
    with gevent.Timeout(0.01, False), store.queue("empty").take():
        raise AssertionError("the queue was empty")
    gevent.joinall([gevent.spawn(work) for _ in range(20)], raise_error=True)
    in_children(work)
    assert store.get("count") == b"22"
    mirrors_and_schedules()
    store.close()


def patches_after_import():
    import warnings

    from gevent import monkey

    with warnings.catch_warnings(action="ignore"):  # ssl is imported already, as with --preload
        monkey.patch_all()
    greenlets()


def mirrors_and_schedules():
    def work():
        store.map("pids", int).set(str(os.getpid()), 1)
        while str(os.getpid()) not in mirror:
            time.sleep(0.001)
        for tick in schedule:
            assert tick.held
            break

    mirror = store.map("pids", int).mirror()
    schedule = store.schedule("job", every=0.01, ttl=600)
    work()
    in_children(work)
    assert len(mirror.refresh()) == 3
    return mirror


def exits():
    store.map("flags", int).set("x", 1)
    watch = store.map("flags", int).watch()
    next(watch)
    lock.acquire()
    return watch


kept_until_exit = globals()[sys.argv[1]]()
