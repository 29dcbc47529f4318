"""What must not outlive a lease."""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import Self

from clusterconsensus.store.errors import LeaseLostError
from clusterconsensus.store.lease import Lease


class Guarded:
    """A block whose task is cancelled when a lease is lost. It ends with a ``LeaseLostError`` then,
    in the way of ``asyncio.timeout``."""

    def __init__(self, lease: Lease) -> None:
        self._lease = lease
        self._task: asyncio.Task[object] | None = None
        self._cancelling = 0
        self._lost = False

    def __enter__(self) -> Self:
        self._task = asyncio.current_task()
        assert self._task is not None
        self._cancelling = self._task.cancelling()
        self._lease.on_lost(self._on_lost)
        return self

    def _on_lost(self) -> None:
        if self._task is not None:
            self._lost = True
            self._task.cancel()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        task, self._task = self._task, None
        if task is None:
            return
        if not self._lost:
            # A body that held up the event loop ends before the loss is noticed.
            is_hidden = error is None and self._lease.was_lost
        else:
            is_hidden = task.uncancel() <= self._cancelling and (
                error is None or isinstance(error, asyncio.CancelledError)
            )
        if is_hidden:
            raise LeaseLostError(
                f"the lease {self._lease.id:x} was lost while something hung on it"
            ) from error
