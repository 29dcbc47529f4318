"""Calls with one request and one answer, whose request is read only when the caller may ask.

gRPC's own handlers for them are called with the request, which then has been read: megabytes of a
client that may not ask, and for ever of one that never ends to send. On the wire a stream of
requests looks the same, and that is read when we say so.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from clusterconsensus.transport.grpc.batches import received
from clusterconsensus.transport.grpc.credentials import Context

ARRIVAL_SECONDS = 60.0
"""A request must have arrived after this long."""


def handler(serve: Callable[[Context], Awaitable[bytes]]) -> grpc.RpcMethodHandler[Any, Any]:
    """What a gRPC server needs to know of a method. ``serve`` takes the call, whose request is
    ``request_of`` it, and returns the answer."""

    async def called(_: object, context: Context) -> bytes:
        return await serve(context)

    return grpc.stream_unary_rpc_method_handler(called)


async def request_of(context: Context) -> bytes:
    """Read the request of a call, which is ended if that takes too long."""
    try:
        async with asyncio.timeout(ARRIVAL_SECONDS):
            data = await received(context)
    except TimeoutError:
        reason = f"the request did not arrive within {ARRIVAL_SECONDS:g} s"
        await context.abort(grpc.StatusCode.UNAVAILABLE, reason)
    if data is None:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the call has no request")
    return data
