"""Bounds the memory of results in entries that were written without a limit for it.

Sessions cache each result until its submitter acknowledges it. A log from below feature level 4 can
hold thousands of small requests with a large result each, and would then exhaust the memory at
every start. Above a limit, such a result is replaced with an error that records its length and CRC.

That is enough to compute the same rolling checksum as a member that kept the result, also when the
request is repeated. So members need not agree on which results they drop.
"""

import math
import re
from collections.abc import Callable, Iterator

from clusterconsensus.calls import outcomes
from clusterconsensus.consensus.sessions import SessionTable
from clusterconsensus.util.checksum import crc32

SMALL_BYTES = 1024
"""Results up to this size are never dropped."""

DROPPED_MARKER = b"bytes were dropped, CRC"
_SIZE_AND_CORRECTION = re.compile(rb"\((\d+) %s ([0-9a-f]{8})\)\Z" % DROPPED_MARKER)
_TOO_LARGE_KIND = "ResultTooLargeError"


class ResultLimiter:
    """Decides which results to keep. ``max_bytes`` returns the limit for all sessions together."""

    def __init__(self, max_bytes: Callable[[], int]) -> None:
        self._max_bytes = max_bytes
        self._cached_bytes = math.inf
        """An estimate of the size of all cached results; infinite until they are first counted."""
        self._previous_sequence = 0
        """The entry of the previous call. The results are recounted at most once per entry."""

    def drop(self, outcome: bytes, sequence: int, sessions: SessionTable) -> str:
        """Return the text of an error to cache in place of a success, or "" to keep that.

        The text records the outcome's size and CRC, so that this member computes the same rolling
        checksum as one that kept the outcome.
        """
        size = len(outcome)
        if size <= SMALL_BYTES:
            return ""
        limit = self._max_bytes()
        # The running total only grows, although acknowledged results leave the cache. So recount it
        # when it gets large, but at most once per log entry.
        is_new_entry = sequence != self._previous_sequence
        recount_above_bytes = limit / 8
        if is_new_entry and self._cached_bytes > recount_above_bytes:
            self._cached_bytes = sessions.outcome_bytes()
        self._previous_sequence = sequence
        if self._cached_bytes + size <= limit:
            self._cached_bytes += size
            return ""
        # The checksum is later fed ``size`` zeros in place of the outcome, and then corrected.
        crc_correction = crc32(outcome) ^ crc32(bytes(size))
        return (
            f"the change was applied, but unacknowledged results exceed the limit of {limit} bytes "
            f"({size} {DROPPED_MARKER.decode()} {crc_correction:08x})"
        )


def checksum_parts(outcome: bytes, level: int) -> Iterator[tuple[bytes, int]]:
    """Yield what an outcome adds to the rolling CRC: data, and a correction to XOR in afterwards.

    The correction is normally 0. The exception is a large result that this member has replaced with
    an error to save memory. It must still give the same CRC as on a member that kept it. So that
    error records the result's size and a correction: that many zeros, once corrected, have the same
    effect on the CRC as the result.
    """
    kind = outcome[:1]
    if kind == outcomes.BATCH:
        yield kind, 0
        for part in outcomes.split_batch(outcome):
            yield from checksum_parts(part, level)
        return
    compared = outcomes.comparable(outcome, level)  # an error counts without its text
    is_too_large = compared == outcomes.FAILURE + _TOO_LARGE_KIND.encode()
    if is_too_large and (dropped := _SIZE_AND_CORRECTION.search(outcome)):
        dropped_size = int(dropped[1])
        correction = int(dropped[2], 16)
        zeros = bytes(dropped_size)
        yield zeros, correction
    else:
        yield compared, 0
