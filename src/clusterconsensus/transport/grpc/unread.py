"""The memory budget for responses that gRPC clients have not read.

grpcio keeps a response until the client reads it, the client's deadline passes, or the connection
ends; its asyncio server cannot discard one. So each connection has a share of the budget, and one
that has used it up is refused further large responses.
"""

import asyncio
from collections import Counter
from contextlib import aclosing

from clusterconsensus.errors import OutcomeUnknownError, OverloadedError, QueryError
from clusterconsensus.transport.responder import Content

MAX_BYTES = 256 * 1024 * 1024
MAX_CONNECTION_BYTES = 64 * 1024 * 1024
SMALL_BYTES = 8 * 1024
"""A response up to this size is neither counted nor refused."""


class UnreadResponses:
    """Counts the bytes of responses from their encoding until gRPC has sent them."""

    def __init__(self) -> None:
        self.total = 0
        self._by_peer: Counter[str] = Counter()

    def admit_submit(self, peer: str, has_session: bool) -> None:
        """Refuse a submit from a client that is not reading. Once applied, it gets its result."""
        if self._by_peer[peer] and (refusal := self._refusal(peer, 0)) is not None:
            # In a session, an earlier attempt may have been applied.
            raise OutcomeUnknownError(str(refusal), refusal=refusal) if has_session else refusal

    async def gather(self, content: Content, peer: str, may_refuse: bool) -> bytes:
        """Collect a response, which gRPC sends as one message. Call this in the handler's task.

        Raises:
            OverloadedError: ``may_refuse`` is set, and other responses have used up the budget.
            QueryError: ``may_refuse`` is set, and this response alone exceeds the budget.
        """
        if isinstance(content, bytes) and len(content) <= SMALL_BYTES:
            return content
        task = asyncio.current_task()
        size = 0
        assert task is not None

        def count(chunk: bytes) -> bytes:
            nonlocal size
            if may_refuse and (refusal := self._refusal(peer, size)) is not None:
                release()
                raise refusal
            if may_refuse and size + len(chunk) > MAX_BYTES:
                release()
                raise QueryError(
                    f"the response exceeds the limit of {MAX_BYTES} bytes; read it in pages"
                )
            size += len(chunk)
            self._add(peer, len(chunk))
            return chunk

        def release(_: object = None) -> None:
            nonlocal size
            self._add(peer, -size)
            size = 0

        task.add_done_callback(release)  # the task ends when gRPC has sent the response
        if isinstance(content, bytes):
            return count(content)
        async with aclosing(content):
            return b"".join([count(chunk) async for chunk in content])

    def _add(self, peer: str, size: int) -> None:
        self.total += size
        self._by_peer[peer] += size
        if not self._by_peer[peer]:
            del self._by_peer[peer]

    def _refusal(self, peer: str, own: int) -> OverloadedError | None:
        if self._by_peer[peer] - own <= MAX_CONNECTION_BYTES and self.total - own <= MAX_BYTES:
            return None
        return OverloadedError(
            f"unread responses exceed the limit of {MAX_CONNECTION_BYTES} bytes per connection, "
            f"or {MAX_BYTES} for all"
        )
