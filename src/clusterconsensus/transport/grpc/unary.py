"""Unary gRPC methods whose request is read only after the caller is authorized.

gRPC reads a unary request before calling the handler, so an unauthorized client could send
megabytes or stall forever. A request stream is identical on the wire, but is read on demand.
"""

import asyncio
from collections.abc import Awaitable, Callable

import grpc

from clusterconsensus.transport.grpc.batches import read_message
from clusterconsensus.transport.grpc.credentials import Context
from clusterconsensus.util.tracebacks import WithoutTraceback

ARRIVAL_SECONDS = 60.0
"""The time within which a request must arrive."""


def handler(serve: Callable[[Context], Awaitable[bytes]]) -> grpc.RpcMethodHandler:  # type: ignore[type-arg]
    """Return a gRPC handler for ``serve``, which must read its request with ``request_of``."""

    async def handle(_: object, context: Context) -> bytes:
        with WithoutTraceback(grpc.aio.AbortError):
            return await serve(context)

    return grpc.stream_unary_rpc_method_handler(handle)


async def request_of(context: Context) -> bytes:
    """Read a call's request. Abort the call if the request is missing or times out."""
    try:
        async with asyncio.timeout(ARRIVAL_SECONDS):
            data = await read_message(context)
    except TimeoutError:
        reason = f"the request did not arrive within {ARRIVAL_SECONDS:g} s"
        await context.abort(grpc.StatusCode.UNAVAILABLE, reason)
    if data is None:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the call has no request")
    return data
