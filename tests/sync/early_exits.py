"""Children that exit just after the library has started a thread: ``early_exits.py NAME ...``."""

import os
import sys

if sys.argv[1] == "lookup":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import gc

from clusterconsensus.sync import Store
from clusterconsensus.transport.resolver import RESOLVER


def in_children(work):
    gc.freeze()  # an exit then reaches the threads sooner
    for _ in range(8):
        children = []
        for _ in range(6):
            children.append(os.fork())
            if not children[-1]:
                work()
                sys.exit()
        statuses = [os.waitpid(child, 0)[1] for child in children]
        assert not any(statuses), statuses


def lookup(*_):
    async def abandon_lookups():
        loop = asyncio.get_running_loop()
        lookups = [RESOLVER.resolve(loop, "localhost", port, seconds=0) for port in range(3)]
        await asyncio.gather(*lookups, return_exceptions=True)

    in_children(lambda: asyncio.run(abandon_lookups()))


def shared_store(address, directory):
    with Store("a", members={"a": address}, directory=directory, shared=True) as store:
        store.put("key", "value")
        in_children(lambda: None)


globals()[sys.argv[1]](*sys.argv[2:])
