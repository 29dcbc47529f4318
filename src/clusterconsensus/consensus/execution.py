"""A master's run of requests before it logs them (O1 to O6).

For some states, the runtime executes the front of the master's queue, and returns an opaque
*record* of what those requests did. The master logs that with them, and members only apply it. The
requests stay queued until then, so a master that steps down still refuses them truthfully.

A record that does not fit into the entry of its requests precedes it, in ``PART`` entries.
"""

from collections.abc import Sequence

from clusterconsensus.consensus.effects import Execute
from clusterconsensus.consensus.events import Executed
from clusterconsensus.consensus.replica_state import ReplicaState

PARTS_PER_SYNC = 4
"""A large record is written in steps, so that no sync looks like a stalled disk."""


class Execution:
    """The one run that a master has at a time, from its request until its record is logged."""

    def __init__(self, local: ReplicaState) -> None:
        self._local = local
        self.barrier = 0
        """The last entry that may change what requests do, other than by a record (O1)."""
        self.reset()

    def reset(self) -> None:
        """Forget the run, because it is logged or its ballot has ended."""
        self.request: Execute | None = None
        self.result: Executed | None = None
        self._logged_bytes = 0
        """How much of the record is in ``PART`` entries."""

    @property
    def is_between_parts(self) -> bool:
        """Whether the log ends within a record. The master must then finish it first (O6)."""
        return self._logged_bytes > 0

    @property
    def is_running(self) -> bool:
        """Whether the runtime owes a record."""
        return self.request is not None and self.result is None

    @property
    def awaits_barrier(self) -> bool:
        """Whether no run can begin until more of the log is applied."""
        return self._local.executes_first and self._local.applied < self.barrier

    def begin(self, request: Execute) -> None:
        """Have the runtime execute some requests."""
        self.request = request
        self._local.effects.append(request)

    def on_executed(self, event: Executed) -> None:
        """Keep a record for the log, unless another ballot has computed it (O3)."""
        request = self.request
        if request is None or event.ballot != request.ballot:
            return
        offered = sum(group.count for group in request.groups)
        if self.result is not None or not (0 < event.count <= offered and event.record):
            raise AssertionError(f"an invalid record for {event.count} of {offered} requests (O3)")
        self.result = event

    def may_log_parts(self, staged_bytes: int) -> bool:
        """Return whether a majority has enough of the earlier parts for the next ones to follow."""
        return staged_bytes <= PARTS_PER_SYNC * self._local.settings.max_batch_bytes

    def next_parts(self, requests_bytes: int) -> tuple[Sequence[bytes], bytes | None]:
        """Return the parts to log now, and the ``record`` of the entry that ends them.

        That is None while more parts must follow, and empty after the last one.
        """
        assert self.result is not None
        record = self.result.record
        limit = self._local.settings.max_batch_bytes
        if len(record) + requests_bytes <= limit:
            return (), record
        starts = range(self._logged_bytes, len(record), limit)[:PARTS_PER_SYNC]
        self._logged_bytes = starts[-1] + limit
        parts = [record[start : start + limit] for start in starts]
        return parts, None if self._logged_bytes < len(record) else b""
