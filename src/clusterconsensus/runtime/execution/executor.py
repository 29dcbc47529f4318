"""Performs the effect ``Execute``: runs a master's next requests on its fork."""

from collections import Counter
from collections.abc import Callable
from functools import partial

from clusterconsensus.consensus.effects import Execute
from clusterconsensus.consensus.events import Executed
from clusterconsensus.consensus.types import ZERO, Ballot
from clusterconsensus.errors import ReplayError
from clusterconsensus.runtime.execution.eraser import Eraser
from clusterconsensus.runtime.execution.fork import Fork, Run
from clusterconsensus.runtime.execution.slow_calls import SlowCalls
from clusterconsensus.runtime.host import Host
from clusterconsensus.runtime.tracebacks import Tracebacks
from clusterconsensus.runtime.versions.fit import report_fit

SUSPECT_FAILURES = 3
"""If a method fails this often in a row, its host may be the cause, so the master hands over."""


class Executor:
    """The runs of one member, in whichever ballots it leads.

    Arguments:
        tracebacks: Receives the traceback of each failed call, when that has committed.
        deliver: Passes a record to the core.
        on_unfit: Quarantines the copy, because the class must not take the data over.
    """

    def __init__(
        self,
        host: Host,
        tracebacks: Tracebacks,
        eraser: Eraser,
        deliver: Callable[[Executed], None],
        on_unfit: Callable[[ReplayError], None],
    ) -> None:
        self._host = host
        self._applier = host.parts.applier
        self._local = host.parts.replica.local
        self._thread = host.parts.call_thread
        self._tracebacks = tracebacks
        self._eraser = eraser
        self._deliver = deliver
        self._on_unfit = on_unfit
        self.slow_calls = SlowCalls(host)
        self.due: Execute | None = None
        """The requested run, until it begins."""
        self._fork: Fork | None = None
        self._ballot = ZERO
        """The ballot of the fork."""
        self._failures = Counter[str]()
        """By method, how many of its calls in a row have failed."""
        self._suspected: set[str] = set()
        """The methods for which this member has handed over. Each causes that only once."""

    def on_execute(self, effect: Execute) -> None:
        """Keep the requests for ``run_if_due``."""
        self.due = effect

    def on_role_changed(self) -> None:
        """Drop the fork with the role."""
        if self._fork is not None and not self._leads(self._ballot):
            self._drop_fork()
            self._thread.is_in_vain = self.slow_calls.is_running
            report_fit(self._host)

    def stop(self) -> None:
        """Begin no further run, and discard the result of a running one."""
        self.due = None
        self._drop_fork()

    def _drop_fork(self) -> None:
        self._fork = None
        self._applier.notes.clear()

    def _leads(self, ballot: Ballot) -> bool:
        return self._local.leads and self._local.promised == ballot

    def run_if_due(self) -> None:
        """Begin the requested run, once the thread is free and all committed entries are applied.

        A slow call pauses applying, which a series of them would otherwise do for ever.
        """
        request = self.due
        if request is None or self._thread.is_busy:
            return
        if not self._leads(request.ballot):
            self.due = None
        elif self._applier.applied >= self._local.apply_asked:
            self.due = None
            self._run(request)

    def _run(self, request: Execute) -> None:
        if self._fork is None or self._ballot != request.ballot:
            self._drop_fork()
            self._fork = Fork(self._applier, self._tracebacks)
            self._ballot = request.ballot
        fork = self._fork
        self.slow_calls.on_begin(lambda: fork.method)
        run = partial(fork.run, request, may_erase=self._eraser.is_agreed)
        self._thread.run(run, partial(self._on_done, fork))
        if self.slow_calls.is_running:
            self.slow_calls.watch()

    def _on_done(self, fork: Fork, run: Run | None, error: Exception | None) -> None:
        self.slow_calls.on_end()
        if fork is not self._fork:
            return  # its ballot has ended, and the next master runs the requests again
        if isinstance(error, ReplayError):
            self._on_unfit(error)
            return
        if error is not None:
            self._host.fail(error)
            return
        assert run is not None
        if run.erasure_failure:
            self._eraser.on_failed(run.erasure_failure)
        self.slow_calls.note_advice(run.advice)
        ballot = run.request.ballot
        if run.notes:
            self._applier.notes[ballot, run.record.sequence] = run.notes
        count = len(run.record.outcomes)
        self._deliver(Executed(ballot, count, run.encoded, self._is_host_suspect(run)))

    def _is_host_suspect(self, run: Run) -> bool:
        """Count the failures of a run, and return whether another member should take over."""
        known = len(self._suspected)
        for method, has_failed in run.failures:
            count = self._failures[method] = self._failures[method] + 1 if has_failed else 0
            is_new = count == SUSPECT_FAILURES and method not in self._suspected
            if is_new and len(self._local.log.voters) > 1:
                self._suspected.add(method)
                self._host.parts.logger.warning(
                    "%s.%s has failed %d times in a row. This host may be the cause, so another "
                    "member takes over. If those errors are intended, raise a Refusal instead",
                    type(self._applier.given).__name__,
                    method,
                    count,
                )
        return len(self._suspected) > known
