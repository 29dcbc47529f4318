"""A worker's process with each kind of parent, in virtual time. Its signals are imitated."""

import asyncio
import contextlib
import os
import socket
import sys
from signal import SIG_DFL, SIGINT, SIGKILL, SIGTERM
from unittest.mock import ANY, AsyncMock, Mock

import msgspec
import pytest

from clusterconsensus.jobs import Jobs, process_job, runner, time_limit
from clusterconsensus.jobs.orphaned_claims import JobReport
from clusterconsensus.jobs.running_job import HANG_SECONDS, RunningJob
from clusterconsensus.jobs.tasks import registered
from clusterconsensus.jobs.tasks.execution import MARGIN_SECONDS
from clusterconsensus.jobs.worker import pool_child, process, threads_child
from clusterconsensus.jobs.worker.process import CLOSE_SECONDS, REPLACE_SECONDS
from clusterconsensus.store.running import loops
from tests.jobs.imitated_system import arguments_of, imitate, line_of, messages_in
from tests.jobs.virtual_tasks import now
from tests.store.virtual import in_virtual_time, started

GRACE = 4
STOPS = {"time_limit": 1, "stop_at_limit": True}
FAILED_CLAIM = {"title": "the old job", "reason": "its limit", "has_failed": True}


async def sleep(seconds: float):
    await asyncio.sleep(seconds)


async def hang(until: float):
    while now() < until:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(until - now())


def about(seconds):
    return pytest.approx(seconds, abs=0.2)


class Worker(contextlib.ExitStack):
    """Runs a worker, and takes the place of its parent and of the operating system."""

    def __init__(self, monkeypatch, folder):
        super().__init__()
        self.handlers, self.loop_handlers, self.deadline, self.kill = {}, {}, Mock(), Mock()
        self.theirs, self.ours = map(self.enter_context, socket.socketpair())
        self._locks, self._thread = self.enter_context((folder / "locks").open("w+b")), Mock()
        for module in (process, process_job, time_limit):
            monkeypatch.setattr(module, "steady_seconds", now)
        imitate(monkeypatch, process, "os", kill=self.kill)
        monkeypatch.setattr(process, "reset_in_children", Mock())
        for module in (pool_child, threads_child):
            imitate(monkeypatch, module, "os", "register_at_fork", kill=self.kill)
            imitate(monkeypatch, module, "threading", Thread=self._thread)
        imitate(monkeypatch, process, "signal", signal=self.handlers.__setitem__)
        monkeypatch.setattr(process, "ExitDeadline", self.deadline)
        monkeypatch.setattr(process, "RELAY", Mock(deadline=float("inf")))
        monkeypatch.setattr(RunningJob, "observer", None)

    def connect(self, cluster, role, claims=()):
        """Return the jobs of a process that has a role under its parent, or no parent."""
        self.theirs.sendall(line_of(claims))
        self.jobs, self.parent = Jobs(cluster.process(), grace=GRACE), None
        if role == "threads":
            self.parent = threads_child.ThreadsConnection(self.ours)
        elif role:
            os.set_inheritable(self._locks.fileno(), True)
            self.parent = pool_child.PoolConnection(self.ours, self._locks.fileno(), role)
            self.callback(self.parent._lines.close)
            assert not os.get_inheritable(self._locks.fileno())
        return self.jobs

    async def start(self, reloader=None, later=()):
        def add_handler(number, function, *arguments):
            self.loop_handlers[number] = lambda: function(*arguments)

        asyncio.get_running_loop().add_signal_handler = add_handler
        asyncio.get_running_loop().remove_signal_handler = self.loop_handlers.pop
        self.life = process._Worker(self.jobs, self.parent, reloader, later)
        return await started(self.life.serve())

    def hear(self, data):
        """Run the thread that listens to the parent, until it finds that the parent has died."""
        self.theirs.sendall(data)
        self.theirs.shutdown(socket.SHUT_WR)
        assert self._thread.return_value.start.called
        assert self._thread.call_args.kwargs["daemon"]
        self._thread.call_args.kwargs["target"]()
        self.kill.assert_called_once_with(os.getpid(), SIGKILL)

    def reports(self):
        return messages_in(self.theirs)


@pytest.fixture
def worker(monkeypatch, short_path):
    with Worker(monkeypatch, short_path) as worker:
        yield worker


@in_virtual_time
@pytest.mark.parametrize(
    ("role", "own", "passed_on", "finishes"),
    [
        (None, [SIGTERM], b"", True),
        (None, [SIGTERM, SIGINT], b"", False),
        ("threads", [SIGINT], b".", True),
        ("threads", [], b"..", False),
        ("queues", [SIGINT], b"null\n", True),
        ("queues", [], b"null\nnull\n", False),
    ],
)
async def test_only_a_second_stop_from_one_source_interrupts_a_job(
    cluster, worker, caplog, role, own, passed_on, finishes
):
    caplog.set_level("INFO", "clusterconsensus.jobs")
    await worker.connect(cluster, role, [FAILED_CLAIM]).queue("q")(sleep).put_many([2, 2])
    serving = await worker.start()
    for number in own:
        worker.loop_handlers[number]()  # it only wakes the event loop
        worker.handlers[number](number, None)
    if passed_on:
        worker.hear(passed_on)
    limits = [seconds - CLOSE_SECONDS for seconds, *_ in arguments_of(worker.deadline)]
    assert set(limits) == ({GRACE} if finishes else {GRACE, 0})
    assert worker.deadline.return_value.start.call_count == len(limits)
    assert worker.deadline.return_value.before_exit is process.RELAY.print_backlog
    assert min(limits) < process.RELAY.deadline - now() < min(limits) + CLOSE_SECONDS
    assert (await serving, now()) == (0, about(2 if finishes else 0))
    assert await cluster.process().queue("q").size() == (1 if finishes else 2)
    assert (worker.handlers[SIGINT] is SIG_DFL) == (len(own) == 2)
    assert (not worker.loop_handlers) == (bool(role) and len(own) < 2)
    assert ("the old job failed" in caplog.text) == bool(role)
    subject = f"process {os.getpid()} of the worker" if role == "queues" else "the worker"
    assert (caplog.messages[-1], RunningJob.observer) == (f"{subject} has stopped", None)


@in_virtual_time
@pytest.mark.parametrize("system", ["gevent", "Windows"])
async def test_signal_is_handled_where_the_system_allows_it(cluster, worker, monkeypatch, system):
    monkeypatch.setattr(process, "uses_gevent", lambda: True)
    monkeypatch.setattr(process, "IS_WINDOWS", system == "Windows")
    worker.connect(cluster, None).queue("q")(sleep)
    serving = await worker.start()
    assert not (worker.handlers if system == "gevent" else worker.loop_handlers)
    assert process.reset_in_children.called == (system == "gevent")
    (worker.handlers | worker.loop_handlers)[SIGINT]()
    assert await serving == 0


@in_virtual_time
@pytest.mark.parametrize("role", [None, "threads", "queues"])
async def test_failed_loop_fails_the_worker(cluster, worker, role):
    jobs = worker.connect(cluster, role)
    jobs.queue("q")(sleep)
    jobs.store.change = jobs.store.ask_all = Mock(side_effect=PermissionError)
    assert await (await worker.start()) == 1
    assert any(each.get("has_failed") for each in worker.reports()) == (role == "queues")
    worker.deadline.assert_called_once_with(GRACE + CLOSE_SECONDS, 1, ANY)


@in_virtual_time
async def test_fork_of_a_job_has_default_handlers_and_reports_nothing(cluster, worker):
    worker.connect(cluster, "threads").queue("q")(sleep)
    serving = await worker.start()
    assert set(*process.reset_in_children.call_args.args) == {SIGTERM, SIGINT}
    threads_child.os.register_at_fork.call_args.kwargs["after_in_child"]()
    assert RunningJob.observer is None
    worker.hear(b".")
    await serving


@in_virtual_time
@pytest.mark.parametrize(("has_changed", "is_signalled"), [(1, 0), (1, 1), (0, 1), (0, 0)])
async def test_restart_waits_for_loadable_code_unless_a_signal_has_come(
    cluster, worker, monkeypatch, has_changed, is_signalled
):
    imitate(monkeypatch, process, "asyncio", to_thread=lambda check: asyncio.sleep(0, check()))
    reloader = Mock(has_changed=has_changed, is_loadable=Mock(side_effect=[False, False, True]))
    worker.connect(cluster, None).queue("q")(sleep)
    serving = await worker.start(reloader)
    (worker.handlers[SIGTERM] if is_signalled else reloader.start.call_args.args[0])()
    restarts = has_changed and not is_signalled
    assert (await serving, worker.life.must_restart, now()) == (0, restarts, about(2 * restarts))
    assert worker.deadline.return_value.cancel.called == has_changed


# -- with threads


@in_virtual_time
@pytest.mark.parametrize(("other_seconds", "replaced_at"), [(0, 3.5), (4.7, 5), (60, 3.5 + GRACE)])
async def test_hang_gets_a_successor_after_the_other_jobs_or_their_grace(
    cluster, worker, other_seconds, replaced_at
):
    jobs, later = worker.connect(cluster, "threads"), Jobs(cluster.process())
    await jobs.queue("hangs", **STOPS)(hang).put(12)
    await later.queue("other")(sleep).put_many([other_seconds] * 2)
    async with later:
        serving = await worker.start(later=[later, Jobs(later.store)])
        await asyncio.sleep(replaced_at - 0.2)
        assert not any("replace_in" in each for each in worker.reports())
        await asyncio.sleep(0.2)
        [request] = worker.reports()
        assert (request["replace_in"], request["ticks"]) == (REPLACE_SECONDS, [])
        [run] = [each for each in request["runs"].values() if each["is_overdue"]]
        assert (run["hangs_at"], run["max_silence"]) == (about(1 + HANG_SECONDS), 15)
        await asyncio.sleep(1)
        assert not later.internals.runner.is_active
        assert await serving == 0
    assert not any(worker.reports()[-1]["runs"].values())
    await asyncio.sleep(12)
    assert worker.reports() == []


@in_virtual_time
async def test_worker_takes_work_again_when_a_hang_ends(cluster, worker, caplog):
    jobs = worker.connect(cluster, "threads")
    await jobs.queue("hangs", max_tries=1, **STOPS)(hang).put(5)
    await (other := jobs.queue("other", concurrency=2)(sleep)).put_many([9, 4, 0])
    serving = await worker.start()
    for seconds, size in [(4.5, 2), (2, 1)]:
        await asyncio.sleep(seconds)
        assert await other.queue.size() == size
    worker.reports()
    await asyncio.sleep(1)
    assert [len(each["runs"]) for each in worker.reports()] == [1, 1]
    assert "replacing the worker unless it ends" in caplog.text
    worker.hear(b".")
    assert await serving == 0


@in_virtual_time
async def test_successor_is_told_of_healthy_ticks_only(cluster, worker):
    async def hanging():
        await hang(12)

    async def healthy():
        await sleep(60)

    jobs = worker.connect(cluster, "threads", [FAILED_CLAIM])
    jobs.schedule("hanging", every=1, **STOPS)(hanging)
    jobs.schedule("healthy", every=1, ttl=80)(healthy)
    await (await worker.start())
    [request] = [each for each in worker.reports() if "replace_in" in each]
    assert ["healthy" in each["title"] for each in request["ticks"]] == [True]
    assert sorted(each["max_silence"] for each in request["runs"].values()) == [15, 40]
    await asyncio.sleep(4)


# -- with processes


@in_virtual_time
async def test_child_describes_its_program_and_is_silent_while_idle(cluster, worker, monkeypatch):
    monkeypatch.setattr(pool_child, "attach_paths", ["/\udcff"])
    jobs = worker.connect(cluster, "schedules")
    await jobs.task(sleep).enqueue(0)
    for lateness in (70, 50):
        jobs.schedule(str(lateness), every=3600, max_lateness=lateness)(sleep)
    serving = await worker.start()
    await asyncio.sleep(1)
    worker.hear(b"null\n")
    await serving
    program = {"queues": 1, "schedules": 2, "stop_seconds": GRACE + CLOSE_SECONDS + 1}
    start = {"started": program, "members": ["2fff"], "max_lateness": 50}
    start["ticks_per_window"] = pytest.approx(50 / 50 + 50 / 70)
    assert worker.reports() == [{"run": None} | each for each in ({}, start, {"is_exiting": True})]


@in_virtual_time
@pytest.mark.parametrize("reason", ["is not needed", "has reached --max-jobs"])
async def test_child_retires_after_a_job_of_any_length(cluster, worker, caplog, reason):
    caplog.set_level("INFO", "clusterconsensus.jobs")
    await worker.connect(cluster, "queues").queue("q")(sleep).put_many([GRACE + 1, 0])
    worker.parent.job.jobs_left = 2 if reason == "is not needed" else 1
    serving = await worker.start()
    order = "retire" if reason == "is not needed" else "an order of a later version"
    worker.hear(line_of([FAILED_CLAIM]) + line_of(order))
    assert (await serving, now()) == (0, about(GRACE + 1))
    *beats, retiring, _ = worker.reports()
    assert (len(beats) > 4 * GRACE, retiring) == (True, {"run": None, "is_retiring": True})
    run = {"claim": ANY, "ends_at": None, "max_silence": sys.float_info.max, "is_overdue": False}
    assert (beats[5]["run"], beats[5]["run"]["claim"]["tries"]) == (run, 1)
    assert (reason in caplog.text, caplog.text.count("the old job failed")) == (True, 1)
    assert await cluster.process().queue("q").size() == 1


@in_virtual_time
async def test_child_without_any_loop_retires(cluster, worker):
    async def on_tick():
        pass

    worker.connect(cluster, "queues").schedule("s", every=1)(on_tick)
    serving = await worker.start()
    worker.hear(line_of("retire"))
    assert (await asyncio.wait_for(serving, 10), now()) == (0, about(0))
    assert worker.reports()[-2] == {"run": None, "is_retiring": True}


async def start_with_slow_handler(cluster, worker, monkeypatch, role, max_jobs):
    """Start a child whose first job fails at 1 s, and is logged 20 s later."""

    async def fail(value: int = 0):
        raise ConnectionError

    async def succeed():
        pass

    monkeypatch.setattr(loops, "until_logged", lambda: asyncio.sleep(20))
    jobs = worker.connect(cluster, role)
    if role == "queues":
        await jobs.queue("failing", max_tries=1)(fail).put(0, delay=1)
    else:
        jobs.schedule("failing", every=1)(fail)
        jobs.schedule("healthy", every=3)(succeed)
    worker.parent.job.jobs_left = max_jobs
    return await worker.start()


@in_virtual_time
@pytest.mark.parametrize("role", ["queues", "schedules"])
@pytest.mark.parametrize("max_jobs", [1, 2, 9])
async def test_child_retires_only_after_a_failure_is_logged(
    cluster, worker, monkeypatch, role, max_jobs
):
    serving = await start_with_slow_handler(cluster, worker, monkeypatch, role, max_jobs)
    await asyncio.sleep(5)
    if worker.parent.job.jobs_left:
        worker.hear(line_of("retire"))
    assert (await serving, now()) == (0, about(21))
    assert worker.reports()[-2] == {"run": None, "is_retiring": True}


@in_virtual_time
@pytest.mark.parametrize("role", ["queues", "schedules"])
async def test_stop_ends_a_retiring_childs_wait_for_the_log(cluster, worker, monkeypatch, role):
    serving = await start_with_slow_handler(cluster, worker, monkeypatch, role, max_jobs=1)
    await asyncio.sleep(5)
    worker.hear(line_of(None))
    assert (await serving, now()) == (0, about(5))
    assert not any("is_retiring" in each for each in worker.reports())


@in_virtual_time
@pytest.mark.parametrize("kind", ["queue", "task"])
async def test_child_exits_after_a_stopped_job_and_leaves_its_claim(
    cluster, worker, monkeypatch, kind
):
    monkeypatch.setattr("clusterconsensus.jobs.tasks.execution.steady_seconds", now)
    jobs, options = worker.connect(cluster, "queues"), STOPS | {"ttl": 8}
    if kind == "queue":
        await jobs.queue("q", **options)(sleep).put(60)
    else:
        await jobs.task(**options)(sleep).enqueue(60)
    assert await (await worker.start()) == 0
    run = worker.reports()[-1]["run"]
    assert run == {"claim": ANY, "ends_at": about(1 + 2), "max_silence": 4, "is_overdue": True}
    assert (run["claim"]["is_logged"], bool(run["claim"]["id"])) == (True, kind == "task")
    assert "time limit of 1 s" in run["claim"]["reason"]


@in_virtual_time
@pytest.mark.parametrize("options", [{}, {"time_limit": 1}, STOPS], ids="+".join)
async def test_child_reports_a_tasks_backoff_and_limit_and_outlives_it(
    cluster, worker, monkeypatch, options
):
    monkeypatch.setattr("clusterconsensus.jobs.tasks.execution.steady_seconds", now)
    await worker.connect(cluster, "queues").task(backoff=100, **options)(sleep).enqueue(0.15)
    serving = await worker.start()
    run = worker.reports()[-1]["run"]
    ends_at = 1 + (process_job.END_SECONDS if options == STOPS else MARGIN_SECONDS + GRACE)
    assert run["ends_at"] == (about(ends_at) if options else None)
    assert msgspec.convert(run["claim"], JobReport).failure.delay >= 50
    await asyncio.sleep(1)
    *saving, idle = [each["run"] for each in worker.reports()]
    assert [each["ends_at"] for each in saving] == ([None] if options == STOPS else [])
    assert (idle, serving.done()) == (None, False)
    worker.hear(b"null\n")
    await serving


@in_virtual_time
@pytest.mark.parametrize(
    ("role", "has_schedule", "sweeps"),
    [("queues", False, True), ("queues", True, False), ("schedules", True, True)],
)
async def test_sweep_runs_unreported_with_the_schedules_if_there_are_any(
    cluster, worker, monkeypatch, role, has_schedule, sweeps
):
    monkeypatch.setattr(registered, "SWEEP_SECONDS", 1)
    monkeypatch.setattr(registered.TaskExecution, "close_orphans", sweep := AsyncMock())
    (jobs := worker.connect(cluster, role)).task(sleep)
    worker.parent.job.jobs_left = 1
    if has_schedule:
        jobs.schedule("s", every=3600)(sleep)
    serving = await worker.start()
    await asyncio.sleep(1.5)
    assert (sweep.await_count, worker.parent.job.jobs_left) == (sweeps, 1)
    assert not any(each["run"] for each in worker.reports())
    worker.hear(b"null\n")
    await serving


@in_virtual_time
async def test_jobs_are_active_neither_in_a_fork_nor_after_their_stop(cluster, monkeypatch):
    (jobs := Jobs(cluster.process())).queue("q")(sleep)
    async with jobs:
        with monkeypatch.context() as fork:
            imitate(fork, runner, "os", getpid=lambda: 0)
            jobs.queue("in a fork")(sleep)
        with pytest.raises(RuntimeError, match="before the jobs are started"):
            jobs.queue("later")(sleep)
    assert "jobs" not in [each.get_name() for each in asyncio.all_tasks()]
    jobs.queue("later")(sleep)


@pytest.mark.parametrize(("tree", "expected"), [([1], False), ([1, 2], True)])
def test_descendants_are_the_other_processes_of_the_keeper(monkeypatch, tree, expected):
    trees = {os.getppid(): Mock(scan=lambda: tree)}
    imitate(monkeypatch, pool_child, "pool_keeper", JobTree=lambda root: trees[root])
    assert pool_child._has_descendants() == expected


@in_virtual_time
@pytest.mark.parametrize(
    ("rule", "seconds"),
    [
        ({"every": 5, "max_lateness": 9}, 5),
        ({"every": 900}, 900),  # the sweep waits for no process
        ({"cron": "0,30,31 3 29 2 *"}, 60),
        ({"cron": "1,59 3,9,10 * * *"}, 120),
        ({"cron": "@daily"}, 3600),
    ],
)
async def test_child_reports_the_shortest_period_as_a_ticks_limit(cluster, worker, rule, seconds):
    jobs = worker.connect(cluster, "schedules")
    jobs.task(sleep)
    jobs.schedule("s", **rule)(sleep)
    serving = await worker.start()
    worker.hear(b"null\n")
    await serving
    assert worker.reports()[1]["max_lateness"] == seconds


@in_virtual_time
@pytest.mark.parametrize("is_slow", [True, False])
async def test_exit_that_waits_only_for_a_log_handler_is_no_failure(cluster, worker, is_slow):
    process.RELAY.has_given_up = is_slow
    worker.deadline.return_value.status = process.FAILED
    worker.connect(cluster, None).queue("q")(sleep)
    serving = await worker.start()
    worker.handlers[SIGTERM](SIGTERM, None)
    assert await serving == 0
    assert worker.deadline.return_value.status == (0 if is_slow else process.FAILED)
