"""The lifetime of an iterable that ``State.snapshot`` or ``state_digest`` has returned."""

import contextlib
from collections.abc import Generator, Iterable, Iterator
from inspect import GEN_CREATED, getgeneratorstate, isgenerator
from itertools import islice


class Chunks:
    """An iterable over a copy of the state, which is in use until it is exhausted or closed.

    Arguments:
        content: What the state has returned.
        start: Whether to produce the first chunk now. A generator function makes its copy then.
    """

    def __init__(self, content: Iterable[bytes], *, start: bool) -> None:
        self._content = content
        self._first = list(islice(content, 1)) if start else []
        self.is_open = True

    def __iter__(self) -> Iterator[bytes]:
        if self._first:
            yield self._first.pop()
        # Not ``yield from``: a collection would close the state's iterator in any thread.
        for chunk in self._content:  # noqa: UP028
            yield chunk
        self.close()

    def close(self) -> None:
        """End an unfinished generator, so that it frees its copy in this thread. Idempotent."""
        content, self._content = self._content, ()
        self._first.clear()
        try:
            with contextlib.suppress(Exception):  # the snapshot is abandoned, or has failed already
                if isgenerator(content) and getgeneratorstate(content) == GEN_CREATED:
                    next(content, None)  # or its ``finally`` would never run
                if isinstance(content, Generator):
                    content.close()
        finally:
            del content
            self.is_open = False


def close_chunks(content: object) -> None:
    """Close the return value of ``State.snapshot``, if it consists of ``Chunks``."""
    if isinstance(content, Chunks):
        content.close()
