"""A process of a worker: finds its parent, runs the jobs, and stops at a signal.

The *parent* is a supervising process: ``pool_parent`` with ``--processes``, or ``threads_parent``
if jobs in threads stop at their time limits. Other workers have none. A process *becomes* the
parent through ``exec``, which never returns, and the parent runs the same command again as its
child.

The *program* is the user's code. A *runner* has the *loops* of one ``Jobs``, each of which runs the
jobs of a queue or schedule in turn. A job *hangs* if it keeps running after its time limit should
have stopped it. The *grace period* is the time that running jobs get to finish at a stop.
"""

import asyncio
import contextlib
import faulthandler
import io
import logging
import math
import os
import queue
import signal
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from typing import Any

from clusterconsensus.jobs import Jobs
from clusterconsensus.jobs.runner import JobRunner
from clusterconsensus.jobs.worker import pool_child, reloading, threads_child
from clusterconsensus.jobs.worker.pool_child import PoolConnection
from clusterconsensus.jobs.worker.reloading import Reloader
from clusterconsensus.jobs.worker.threads_child import ThreadsConnection, start_parent
from clusterconsensus.runtime.exit_deadline import ExitDeadline
from clusterconsensus.store.recipes.queue import EXIT_SECONDS
from clusterconsensus.store.running.executor import Executor
from clusterconsensus.store.running.loops import JobLoop
from clusterconsensus.sync.log_relay import RELAY
from clusterconsensus.sync.threads import uses_gevent
from clusterconsensus.sync.wrapper import wrapped
from clusterconsensus.util import loggers
from clusterconsensus.util.clock import steady_seconds
from clusterconsensus.util.platforms import IS_WINDOWS, SIGNAL_POLL_SECONDS
from clusterconsensus.util.signals import reset_in_children

if not IS_WINDOWS:
    from clusterconsensus.jobs.worker.threads_parent import BEAT_SECONDS

FAILED = 1

CLOSE_SECONDS = 10.0
"""How long the store's close and the interpreter's exit may take after the grace period."""

REPLACE_SECONDS = EXIT_SECONDS - 1
"""That time in a process that is being replaced. It is gone before a job that hangs is retried."""

PRINT_SECONDS = 4.0
"""At most this long before it is killed, the process prints records instead of handling them."""

SIGNALS = (getattr(signal, "SIGBREAK", signal.SIGTERM), signal.SIGINT)
"""Windows delivers no SIGTERM. Process managers send Ctrl-Break there."""

_BEGAN_UNDER_GEVENT = uses_gevent()  # before the program is imported

_GEVENT_REMEDY = "skip patch_all() in the worker, or call patch_all(thread=False, queue=False)"

_log = logging.getLogger("clusterconsensus.jobs")


type ParentConnection = PoolConnection | ThreadsConnection


class OptionError(Exception):
    """An option of the worker cannot work on this system, or with this store or program."""


def join_parent(
    processes: int | None, max_jobs: int | None, *, reloads: bool
) -> ParentConnection | None:
    """Connect to the parent process, if there is one. With ``processes``, become the parent.

    Raises:
        OptionError: an option does not work on Windows, or needs another one.
    """
    if max_jobs and not processes:
        raise OptionError("--max-jobs replaces processes, so it needs --processes")
    if IS_WINDOWS and reloads:
        raise OptionError("--reload does not work on Windows: omit it, or use WSL")
    if IS_WINDOWS and processes:
        raise OptionError("--processes does not work on Windows: use --threads, or WSL")
    parent = threads_child.find_parent() or pool_child.find_pool()
    if processes and parent is None and not reloading.is_check():
        pool_child.start_pool(processes)
    if max_jobs and isinstance(parent, PoolConnection):
        parent.job.jobs_left = max_jobs
    return parent


def check_shareable(jobs: Jobs[Any]) -> None:
    """Raise ``OptionError`` unless several processes can use the store, and any can be killed."""
    if wrapped(jobs.store).internals.may_run_member:
        raise OptionError(
            "--processes needs a store whose member runs outside the worker: create it with "
            'shared="process", as Store.from_env() does, or use a StoreClient, or use --threads'
        )


def _check_gevent(jobs: Jobs[Any], parent: ParentConnection | None) -> None:
    """Raise ``OptionError``, or warn, if gevent has patched what the worker needs.

    Patched threads are greenlets, which must not call a blocking store. Neither may they wait on
    the socket to the parent, if that was created before the program applied the patch.
    """
    is_blocking = jobs.internals.is_blocking
    has_unpatched_socket = parent is not None and not _BEGAN_UNDER_GEVENT
    if uses_gevent() and (is_blocking or has_unpatched_socket):
        raise OptionError(f"gevent has replaced the threads that a worker needs: {_GEVENT_REMEDY}")
    if is_blocking and queue.SimpleQueue.__module__.startswith("gevent"):
        _log.warning("gevent has patched 'queue', so a stop can time out: %s", _GEVENT_REMEDY)


def serve(
    jobs: Jobs[Any],
    parent: ParentConnection | None,
    reloader: Reloader | None,
    later: Sequence[Jobs[Any]] = (),
) -> int:
    """Run jobs as the worker process, also for ``manage.py``, and return the exit status.

    The caller adds to ``later`` the jobs that it starts meanwhile on the same store. If jobs stop
    at their limits and there is no ``parent`` yet, this process becomes the parent. Windows has
    no parent, so only the thread of a job that hangs is replaced there.

    Raises:
        ConsensusError: the store failed to open.
        OptionError: gevent has patched what the worker needs.
    """
    _check_gevent(jobs, parent)
    must_become_parent = parent is None and jobs.internals.stops_at_limit and not IS_WINDOWS
    if must_become_parent:
        if jobs.internals.is_blocking:
            jobs.store.close()  # the import may have started it
        start_parent()
    _configure_output()
    loggers.prepare_diversion()
    loggers.bypass = RELAY.print_if_late
    worker = _Worker(jobs, parent, reloader, later)
    try:
        status = asyncio.run(worker.serve())
    finally:
        RELAY.flush()  # a restart runs no exit hook
        RELAY.deadline = math.inf
        if not RELAY.has_given_up:
            loggers.bypass = None
    if worker.must_restart:
        if parent is None:
            threads_child.become(threads_child.command_line())
        else:
            parent.report(replace_in=CLOSE_SECONDS)
    return status


def _configure_output() -> None:
    """Set up logging, unless the program has, and keep a kill or a crash from losing output."""
    loggers.log_to_stderr("%(asctime)s %(levelname)s %(name)s %(message)s")
    loggers.enable_loggers()
    Executor.flushes_output = True
    if isinstance(sys.stdout, io.TextIOWrapper) and not sys.stdout.closed:
        sys.stdout.reconfigure(line_buffering=True)
    with contextlib.suppress(AttributeError, OSError, RuntimeError):  # stderr may not be a file
        if not faulthandler.is_enabled():
            faulthandler.enable()  # a job that crashes the process leaves its traceback


class _Worker:
    """The life of the process, from the store's start to its close."""

    def __init__(
        self,
        jobs: Jobs[Any],
        parent: ParentConnection | None,
        reloader: Reloader | None,
        later: Sequence[Jobs[Any]],
    ) -> None:
        self._jobs = jobs
        self._parent = parent
        self._reloader = reloader
        self._later_jobs = later
        """Further jobs on the same store, to which the caller adds while the worker runs."""
        self._plan = jobs.internals
        """The settings and callbacks with which ``jobs`` is run."""
        self._stopping = asyncio.Event()
        self._stop_counts = {"own": 0, "parent": 0}
        """The numbers of stop signals that this process has received itself, and that the parent
        has relayed. They are separate, because one signal to the process group arrives both
        ways."""
        self._status = 0
        """The exit status of the process."""
        self._deadlines: list[ExitDeadline] = []

    @property
    def must_restart(self) -> bool:
        """Whether a change of the code has stopped the worker, and no signal has come since."""
        has_changed = self._reloader is not None and self._reloader.has_changed
        return has_changed and not any(self._stop_counts.values())

    async def serve(self) -> int:
        """Run the jobs until a stop, and return the exit status."""
        self._loop = asyncio.get_running_loop()
        self._plan.on_end = self._on_end
        self._install_signal_handlers()
        async with self._serving():
            if self._reloader is not None:
                self._reloader.start(self._stop)
            await self._stopping.wait()
            deadline = self._start_exit_deadline(self._plan.grace)
        self._finish_log()
        if self._reloader is not None and self._reloader.has_changed:
            deadline.cancel()
            # A file may have been saved with an error during the stop. Wait until it is corrected.
            is_loadable = self._reloader.is_loadable
            while (  # noqa: ASYNC110 - no event announces a change of a file
                self.must_restart and not await asyncio.to_thread(is_loadable)
            ):
                await asyncio.sleep(reloading.POLL_SECONDS)
        must_next_signal_kill = self._stop_counts["own"] >= 2
        if self._parent is not None and not must_next_signal_kill:
            self._ignore_further_signals()
        return self._status

    def _finish_log(self) -> None:
        """Deliver or print the last records. A slow handler does not make the stop a failure."""
        RELAY.flush()
        if RELAY.has_given_up:  # ``logging.shutdown`` will wait for that handler
            for deadline in self._deadlines:
                deadline.status = self._status
                deadline.cause = "a log handler is slow"
        if isinstance(self._parent, PoolConnection):
            _log.info("process %d of the worker has stopped", os.getpid())
        else:
            _log.info("the worker has stopped")

    def _install_signal_handlers(self) -> None:
        handler = partial(self._on_signal, "own")
        for number in SIGNALS:
            if IS_WINDOWS:
                signal.signal(number, handler)
            elif uses_gevent():  # a plain handler runs in its hub, and could start no thread
                self._loop.add_signal_handler(number, handler)
            else:
                self._loop.add_signal_handler(number, lambda: None)  # wakes the event loop
                signal.signal(number, handler)  # acts even if a job blocks the event loop
        if IS_WINDOWS:
            self._keep_awake()
        else:
            reset_in_children(SIGNALS)

    def _ignore_further_signals(self) -> None:
        """Let the exit hooks finish despite a stop signal. The parent kills at the third one.

        Closing the event loop would otherwise make these signals fatal again. The handler is not
        ``SIG_IGN``, which the subprocesses of a hook would inherit.
        """
        for number in SIGNALS:
            self._loop.remove_signal_handler(number)
            signal.signal(number, lambda *details: None)

    def _keep_awake(self) -> None:
        """Wake the event loop periodically, so that signal handlers can run on Windows.

        A signal does not wake the selector event loop there, which users of psycopg must choose.
        """
        self._loop.call_later(SIGNAL_POLL_SECONDS, self._keep_awake)

    def _serving(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return the block that runs the jobs, and reports them to the parent."""
        on_stop = partial(self._on_signal, "parent")
        if isinstance(self._parent, PoolConnection):
            # The parent's kill comes a second after this process's own exit deadline.
            stop_seconds = self._plan.grace + CLOSE_SECONDS + 1
            return self._parent.serving(self._jobs, on_stop, stop_seconds)
        if self._parent is None:
            return self._jobs.lifespan()
        self._parent.listen(on_stop)
        return self._reporting(self._parent)

    @contextlib.asynccontextmanager
    async def _reporting(self, parent: ThreadsConnection) -> AsyncIterator[None]:
        """Run the jobs during the block, and report to the parent meanwhile.

        The runner also gets the previous process's *claims*, the work that it left reserved in the
        store, in order to fail or release them.
        """
        self._plan.claims = parent.claims
        beats = asyncio.create_task(self._report_and_handle_hangs(parent))
        try:
            async with self._jobs.lifespan():
                yield
        finally:
            beats.cancel()
            parent.end_reports()

    async def _report_and_handle_hangs(self, parent: ThreadsConnection) -> None:
        """Report to the parent periodically, and have this process replaced if a job hangs.

        During a hang, no new job starts, and the other running jobs get the grace period. If the
        hang ends meanwhile, the worker goes on. Otherwise it asks for a successor, stops, and
        interrupts the remaining jobs.
        """
        is_replaced = False
        while not is_replaced:
            hangs = parent.hangs()
            for runner in self._runners():
                if hangs:
                    runner.suspend()
                else:
                    runner.resume()
            is_replaced = self._must_be_replaced(hangs)
            if is_replaced:
                parent.request_successor(REPLACE_SECONDS)
                _print_logs_within(REPLACE_SECONDS)
            else:
                parent.report()
            # The last pause lets the parent find the subprocesses that it must kill after the exit.
            await asyncio.sleep(BEAT_SECONDS)
        self._stop()
        while True:  # until the end of the jobs cancels this task
            self._interrupt()
            parent.report()
            await asyncio.sleep(BEAT_SECONDS)

    def _must_be_replaced(self, hangs: Mapping[JobLoop, float]) -> bool:
        """Return whether a job hangs, and the other jobs have ended or had their grace period.

        ``hangs`` maps each loop whose job hangs to the time at which the hang began.
        """
        if not hangs:
            return False
        loops = [loop for each in self._runners() for loop in list(each.group.loops)]
        has_others = any(loop.is_busy and loop not in hangs for loop in loops)
        return not has_others or steady_seconds() >= min(hangs.values()) + self._plan.grace

    def _on_signal(self, source: str, *details: object) -> None:
        """Stop at the first signal from a source, and interrupt running jobs at its second."""
        self._stop_counts[source] += 1
        if self._stop_counts[source] == 1:
            self._start_exit_deadline(self._plan.grace)
            self._stop()
            return
        if source == "own":
            for number in SIGNALS:
                signal.signal(number, signal.SIG_DFL)  # a third signal kills
        self._start_exit_deadline(0)
        self._interrupt()

    def _runners(self) -> list[JobRunner]:
        runners = (jobs.internals.runner for jobs in (self._jobs, *self._later_jobs))
        return [each for each in runners if each is not None]

    def _interrupt(self) -> None:
        for runner in self._runners():
            runner.interrupt()

    def _on_end(self, error: Exception | None) -> None:
        """Stop the process because one of its loops has ended."""
        if error is not None:
            self._status = FAILED
            if isinstance(self._parent, PoolConnection):
                self._parent.report(has_failed=True)
        self._stop()

    def _stop(self) -> None:
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._stopping.set)

    def _start_exit_deadline(self, grace: float) -> ExitDeadline:
        """Start a timer that ends the process if the grace period and the close take too long."""
        deadline = ExitDeadline(
            grace + CLOSE_SECONDS, FAILED, "a job, one of its threads or a log handler may hang"
        )
        deadline.before_exit = RELAY.print_backlog
        deadline.start()
        self._deadlines.append(deadline)
        _print_logs_within(grace + CLOSE_SECONDS)
        return deadline


def _print_logs_within(seconds: float) -> None:
    handler_seconds = max(seconds - PRINT_SECONDS, seconds / 2)
    RELAY.deadline = min(RELAY.deadline, steady_seconds() + handler_seconds)
