"""A watch that reports when its member has lost contact with the cluster."""

import asyncio
import contextlib
import math
from typing import Any

from clusterconsensus.errors import ReadFailedError
from clusterconsensus.participant import Participant
from clusterconsensus.store.closing import AsyncClosing
from clusterconsensus.store.member.watch import Watch
from clusterconsensus.store.model.errors import InvalidOperationError, StaleWatchError
from clusterconsensus.store.replicated.history import Revision


class BoundedStalenessWatch(AsyncClosing):
    """Wraps a watch, and proves regularly while it waits that the member is up to date.

    The allowed staleness has three equal parts: the age of a proof that is reused, the wait for
    events, and the time allowed for the next proof. All watches of a member share the proofs.
    """

    def __init__(self, watch: Watch, participant: Participant[Any], seconds: float) -> None:
        if not isinstance(seconds, int | float):
            raise TypeError(
                f"max_staleness_seconds must be a number of seconds, got {seconds!r:.80}"
            )
        if not 0 < seconds < math.inf:
            raise InvalidOperationError(
                f"max_staleness_seconds must be finite and above 0, got {seconds}"
            )
        self._watch = watch
        self._participant = participant
        self._seconds = seconds

    def __aiter__(self) -> BoundedStalenessWatch:
        return self

    async def __anext__(self) -> Revision:
        """Wait for the next revision, and confirm at intervals that the member is up to date."""
        # ``_seconds`` is the allowed staleness.
        part = self._seconds / 3
        while True:
            # A watch that has ended must return its remaining events, and then raise its own error.
            if not self._watch.has_ended:
                await self._prove_current(part)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(part):
                    return await anext(self._watch)

    async def _prove_current(self, seconds: float) -> None:
        """Raise ``StaleWatchError`` unless the member is at most ``seconds`` behind."""
        try:
            await self._participant.read(
                lambda _: None, consistency="local", max_staleness_seconds=seconds, timeout=seconds
            )
        except ReadFailedError as error:
            raise StaleWatchError(
                f"member {self._participant.member.id!r} failed to confirm that the watch is at "
                f"most {self._seconds} s behind the cluster: {error}"
            ) from error

    async def aclose(self) -> None:
        """End the watch. Idempotent."""
        self._watch.close()
