"""Passes a submit's large response to HTTP or gRPC only as fast as the client takes it.

A listener drops clients whose unread responses exceed its budget. It must not do so to a client
that has many results to fetch, and is fetching them.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from clusterconsensus.runtime.client_sessions import ClientSessions
from clusterconsensus.transport.responder import Content

CHUNK_BYTES = 256 * 1024


def delivered(content: Content, sessions: ClientSessions, session: int) -> Content:
    """Return the same content, whose transfer keeps the client's session open."""
    if not isinstance(content, bytes):
        return _as_fetch(content, sessions, session, 0)  # its producer limits its memory
    if len(content) <= CHUNK_BYTES or not sessions.fetches.has_room(len(content)):
        return content
    return _as_fetch(_chunks(content), sessions, session, len(content))


async def _chunks(content: bytes) -> AsyncGenerator[bytes]:
    for start in range(0, len(content), CHUNK_BYTES):
        yield content[start : start + CHUNK_BYTES]


async def _as_fetch(
    chunks: AsyncGenerator[bytes], sessions: ClientSessions, session: int, size_bytes: int
) -> AsyncGenerator[bytes]:
    fetch = sessions.begin_fetch(session, size_bytes)
    try:
        async with aclosing(chunks):
            async for chunk in chunks:
                yield chunk
    finally:
        sessions.fetches.end(fetch)
