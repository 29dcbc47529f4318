"""The replicated data as it will be after a master's whole log (O1, O4).

A fork begins as a copy of the applied data, and changes only by runs whose records the core then
appends. It belongs to one ballot. Nothing in it reaches a caller or a reader (O2).
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

from clusterconsensus.calls import outcomes
from clusterconsensus.codec import result_encoder
from clusterconsensus.consensus.effects import Execute
from clusterconsensus.consensus.sessions import Request, Session, SignedGroup, decode_requests
from clusterconsensus.errors import InvalidChangeError, Refusal, StateFailedError
from clusterconsensus.machine.cells.runner import ErasureError, Execution, Runner
from clusterconsensus.machine.cells.values.forms import UnreadableError
from clusterconsensus.runtime.applier import Applier, with_size_limit
from clusterconsensus.runtime.records import Notes, Record, context_in, encode_record, is_new
from clusterconsensus.runtime.tracebacks import Tracebacks, traceback_of
from clusterconsensus.util.clean_context import clean_context

RUN_SECONDS = 0.02
RUN_BYTES = 512 * 1024
"""After either, a run begins no further request, so that its callers need not wait for the rest."""
BULK_BYTES = 4 * 1024 * 1024
BULK_SECONDS = 0.1
"""Writes that exceed either would block an event loop. Members apply them to a copy of the state,
in their call thread. That copy would cost too much for smaller ones."""


@dataclass(slots=True)
class Run:
    """The work on one ``Execute``."""

    request: Execute
    record: Record
    encoded: bytes = b""
    size_bytes: int = 0
    """The size of the results and the writes so far."""
    notes: Notes = field(default_factory=dict)
    failures: list[tuple[str, bool]] = field(default_factory=list)
    """For each call that was neither invalid nor refused, its method and whether it has failed."""
    advice: dict[str, str] = field(default_factory=dict)
    """By method, why the engine's work has made one of its calls slow."""
    has_empty_request: bool = False
    erasure_failure: str = ""


class Fork:
    """One ballot's fork. ``run`` may be called in any thread, while the applier applies nothing."""

    def __init__(self, applier: Applier, tracebacks: Tracebacks) -> None:
        self._applier = applier
        self._tracebacks = tracebacks
        self._runner: Runner | None = None
        self._barrier = -1
        self._sessions: dict[int, Session | None] = {}
        """Copies of the sessions that runs have used since the barrier, without their outcomes."""
        self._tokens = applier.tokens
        self._version = 0

    @property
    def method(self) -> str:
        """The method that is running or has run last, or ""."""
        return self._runner.method if self._runner else ""

    def run(self, request: Execute, *, may_erase: bool = False) -> Run:
        """Run the first requests, at least one.

        With ``may_erase``, a request without changes erases a batch of retired data.

        Raises:
            ReplayError: the class must not take the data over. No request has run.
            StateFailedError: the member must stop. The fork is unusable after any exception.
        """
        applier = self._applier
        if self._runner is None:
            assert applier.cells is not None
            limited = partial(with_size_limit, result_encoder(applier.codec))
            self._runner = applier.cells.fork(limited)
            self._runner.clock = applier.clock
        if request.barrier != self._barrier:  # it is applied, and so are all earlier runs
            self._barrier = request.barrier
            self._sessions = {}
            self._tokens = applier.tokens
            self._version = applier.version or 1
        sequence = request.seq + self._tokens.sequence_offset
        record = Record(sequence, request.time, self._tokens.first(request.seq, request.level))
        record.indexes = self._runner.replica.declaration.index_checksum
        run = Run(request, record)
        self._runner.commit_seconds = 0.0
        binding = self._runner.replica.binding
        ends_at = applier.clock() + RUN_SECONDS
        for _ in self._run_requests(run):
            if run.size_bytes > RUN_BYTES or applier.clock() > ends_at:
                break
        if may_erase and run.has_empty_request:
            self._erase(run)
        self._tokens = self._tokens.after_changes(record.token + len(record.writes), request.level)
        record.is_bulk = (
            sum(map(len, record.writes)) > BULK_BYTES
            or self._runner.commit_seconds > BULK_SECONDS
            or self._runner.replica.binding is not binding  # others may have to rebuild indexes
        )
        run.encoded = encode_record(record)
        return run

    def _erase(self, run: Run) -> None:
        assert self._runner is not None
        retired = self._runner.replica.description.layout.retired
        run_isolated = clean_context(self._applier.log_fields).run
        try:
            writes = run_isolated(self._runner.erase_retired, self._version, retired)
        except ErasureError as error:
            run.erasure_failure = str(error)
        else:
            run.record.erasure = writes or b""

    def _run_requests(self, run: Run) -> Iterator[None]:
        """Give each request its outcome in the record, and yield after each that has run."""
        found = run.record.outcomes
        for group_index, group in enumerate(run.request.groups):
            session = self._session(group.session)
            if session is not None:
                session.acknowledge(group.acked_below)
            for number, request in enumerate(decode_requests(group.body), group.first):
                if session is None or not is_new(session, number):
                    found.append(b"")
                    continue
                found.append(self._run_request(run, group_index, request))
                session.outcomes[number] = b""
                run.size_bytes += len(found[-1])
                yield

    def _session(self, number: int) -> Session | None:
        if number not in self._sessions:
            copy = None
            if (applied := self._applier.sessions.get(number)) is not None:
                copy = Session(number, applied.owner, applied.nonce, applied.last_time)
                copy.acked_below = applied.acked_below
                copy.outcomes = dict.fromkeys(applied.outcomes, b"")
            self._sessions[number] = copy
        return self._sessions[number]

    def _run_request(self, run: Run, group_index: int, request: Request) -> bytes:
        if isinstance(request, bytes):
            return self._run_change(run, group_index, request, 0)
        run.has_empty_request |= not request
        changes = enumerate(request)
        return outcomes.batch([self._run_change(run, group_index, data, n) for n, data in changes])

    def _run_change(self, run: Run, group_index: int, data: bytes, position: int) -> bytes:
        """Run one change, add its writes to the record, and return its outcome."""
        assert self._runner is not None
        request = run.request
        record = run.record
        group = request.groups[group_index]
        place = len(record.writes), position, group.session
        context = context_in(record, *place, request.level, self._version, request.salt)
        signatures = group.signatures if type(group) is SignedGroup else b""
        run_isolated = clean_context(self._applier.log_fields).run
        execution = run_isolated(self._runner.execute, data, context, signatures)
        result = execution.outcome
        if isinstance(result, StateFailedError):
            raise result
        record.writes.append(execution.writes)
        run.size_bytes += len(execution.writes)
        if self._runner.advice:
            run.advice[self.method] = self._runner.advice
        if execution.settled or execution.steps:
            self._note_duties(run, group_index, execution)
        self._count(run, None if isinstance(result, bytes) else result)
        if isinstance(result, bytes):
            return outcomes.RESULT + result
        outcome = outcomes.failure(result, request.level)
        if not isinstance(result, Refusal | MemoryError):
            self._note(run, group_index, self._tracebacks.record, outcome, traceback_of(result))
        return outcome

    def _count(self, run: Run, error: Exception | None) -> None:
        assert self._runner is not None
        if method := self.method:
            is_refusal = isinstance(error, Refusal)
            counts = run.record.counts.setdefault(method, [0, 0, 0])
            counts[0] += 1
            counts[1] += is_refusal
            counts[2] += error is not None and not is_refusal
            is_excused = is_refusal or isinstance(error, InvalidChangeError | UnreadableError)
            # After a hand-over, the next master would perform an outbox's item again.
            if not (is_excused or method in self._runner.replica.declaration.outboxes):
                run.failures.append((method, error is not None))

    def _note_duties(self, run: Run, group_index: int, execution: Execution) -> None:
        """Let the outboxes and the timers learn what a call has done, once it has committed."""
        cells = self._applier.cells
        assert cells is not None
        for attribute, key in execution.settled:
            is_added_again = (attribute, key) in execution.added_again
            self._note(run, group_index, cells.note_settled, attribute, key, is_added_again)
        if execution.steps:
            self._note(run, group_index, cells.latest_steps.update, execution.steps)

    def _note[*Ts](
        self, run: Run, group_index: int, function: Callable[[*Ts], object], *arguments: *Ts
    ) -> None:
        """Have a function called when a group has committed, before its outcomes are delivered."""
        run.notes.setdefault(group_index, []).append(partial(function, *arguments))
