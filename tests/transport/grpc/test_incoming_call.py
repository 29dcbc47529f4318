"""The end of a member's call, at a moment that a real connection reaches only by chance."""

import asyncio
from contextlib import suppress

from clusterconsensus.transport.grpc import batches, members_pb2
from clusterconsensus.transport.grpc.incoming import IncomingCall, IncomingCalls
from tests.support.garbage import left_in_cycles
from tests.support.patience import until
from tests.system.fuzz.targets import endpoint


class StalledCaller:
    """The context of a call whose peer sends its hello, and then neither writes nor reads."""

    def __init__(self):
        hello = members_pb2.Content(hello={"run": 7}).SerializeToString()
        self.batches = asyncio.Queue()
        self.batches.put_nowait(batches.wrap_batch(hello))
        self.is_writing = asyncio.Event()

    def peer(self):
        return "ipv4:127.0.0.1:9"

    async def read(self):
        return await self.batches.get()

    async def write(self, _):
        self.is_writing.set()
        await asyncio.Future()


def test_call_that_ends_during_a_write_is_freed_without_a_collection():
    async def serve(caller):
        with suppress(asyncio.CancelledError):  # as gRPC does
            await IncomingCalls(endpoint()).exchange(None, caller)

    async def main():
        caller = StalledCaller()
        call = asyncio.create_task(serve(caller))
        await caller.is_writing.wait()
        call.cancel()
        await call
        await until(lambda: len(asyncio.all_tasks()) == 1)

    with left_in_cycles(IncomingCall) as garbage:
        asyncio.run(main())
    assert not garbage
