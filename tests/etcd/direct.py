"""Calling the handlers of the etcd port on a simulated member, without a socket."""

import asyncio
import contextlib

from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.methods import methods
from clusterconsensus.etcd.schema import messages


class Port:
    """The methods of one member, by their names in gRPC."""

    def __init__(self, store, progress_seconds=600):
        self.backend = Backend(store)
        found = methods(self.backend, progress_seconds)
        self.methods = {each.grpc.rpartition("/")[2]: each for each in reversed(found)}

    def __call__(self, name, /, **fields):
        method = self.methods[name]
        return method.handler(method.request(**fields))

    @contextlib.asynccontextmanager
    async def watching(self, *requests):
        """Create watches on one stream, and provide the growing list of its responses."""

        async def send():
            for each in requests:
                yield messages.WatchRequest(create_request=each)

        async def receive():
            async for each in self.methods["Watch"].handler(send()):
                responses.append(each)

        responses = []
        async with asyncio.TaskGroup() as group:
            receiving = group.create_task(receive())
            await asyncio.sleep(0.1)
            yield responses
            receiving.cancel()
