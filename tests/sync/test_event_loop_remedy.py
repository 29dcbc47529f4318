"""The error of a blocking call in an event loop names remedies that fit the object."""

import asyncio
import pkgutil
import re
from contextlib import closing

import pytest

from clusterconsensus import BlockingCallError, sync
from clusterconsensus.jobs import Jobs
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.testing import BlockingTemporaryStore
from tests.participant.helpers import Ports

ALONE = {"a": "127.0.0.1:0"}


def named_class(call):
    """Make a blocking call in an event loop, and return the class that its error recommends."""

    async def main():
        with pytest.raises(BlockingCallError, match=r"await asyncio\.to_thread\(") as raised:
            call()
        return pkgutil.resolve_name(re.search(r"use (clusterconsensus\S+)", str(raised.value))[1])

    return asyncio.run(main())


@pytest.mark.sample(1, "shared")
@pytest.mark.parametrize("shared", [False, True])
def test_both_remedies_work_for_a_store_its_recipes_and_its_jobs(tmp_path, shared):
    options = {"members": ALONE, "directory": tmp_path, "shared": shared}
    with sync.Store("a", **options) as store:
        job = Jobs(store).queue("mails", str)(lambda address: None)

        def locked():
            with store.lock("import"):
                pass

        for call in (store.counter("rate").add, lambda: job.put("ada"), locked, store.range):
            kind = named_class(call)
            asyncio.run(asyncio.to_thread(call))

    async def main():
        async with kind("a", **options) as store:
            assert (await store.counter("rate").value(), await store.queue("mails").size()) == (
                1,
                1,
            )

    asyncio.run(main())


def test_clients_and_the_test_store_name_their_own_async_class():
    with closing(Ports()) as ports, BlockingTemporaryStore() as temporary:
        address = ports.take()
        for each in (sync.StoreClient(address), sync.Client(address, "shop"), temporary):
            assert named_class(each.close) is type(wrapped(each))


def test_callback_in_the_loop_of_the_library_is_told_to_use_another_thread():
    remedy = "hand the call to another thread"
    with BlockingTemporaryStore() as store, pytest.raises(BlockingCallError, match=remedy):
        store._call(lambda: store.get("key"))
