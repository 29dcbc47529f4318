"""The loop of the parent of ``--processes``, whose children and keepers these tests imitate."""

import errno
import os
import select
import socket
from signal import SIGCHLD, SIGHUP, SIGINT, SIGKILL, SIGSEGV, SIGTERM, SIGUSR1
from unittest.mock import Mock

import pytest

from clusterconsensus.jobs.worker import pool_parent, tick_load
from clusterconsensus.jobs.worker.pool_parent import BEAT_SECONDS, SETTLE_SECONDS, STABLE_SECONDS
from clusterconsensus.jobs.worker.threads_parent import DUMP_SIGNAL
from tests.jobs.imitated_system import System, imitate, line_of, messages_in, scenario, unread

PROGRAM = {"queues": 1, "schedules": 0, "stop_seconds": 4}
CLAIM = {"title": "the job", "reason": "its limit"}
INHERITED = 77


class Child:
    def __init__(self, connection, keeper):
        self.connection, self.keeper = connection, keeper

    def report(self, run=None, **fields):
        self.connection.sendall(line_of({"run": run, **fields}))

    def work(self, **fields):
        run = {"claim": CLAIM, "ends_at": None, "max_silence": 99, "is_overdue": False}
        self.report(run | fields)

    def exit(self, status):
        self.keeper.sendall(b"%d" % status)
        self.connection.close()

    def messages(self):
        return messages_in(self.connection)

    def signals(self):
        return list(unread(self.keeper))


class PoolSystem(System):
    """A worker with two processes."""

    def __init__(self, monkeypatch):
        super().__init__(monkeypatch, pool_parent)
        locks = os.open(os.devnull, os.O_RDONLY)
        self.callback(os.close, locks)
        monkeypatch.setattr(pool_parent, "_anonymous_file", lambda: locks)
        monkeypatch.setattr(pool_parent, "steady_seconds", lambda: self.now)
        self.os = imitate(monkeypatch, pool_parent, "os", fork=self.fork, _exit=exit_fork)
        self.keeper = imitate(monkeypatch, pool_parent, "pool_keeper", "JobTree", "reap", "keep")
        self.tree = imitate(monkeypatch, pool_parent, "process_tree", "prctl")
        self.tree.ProcessTree = lambda: Mock(scan=lambda: [INHERITED])
        common = imitate(monkeypatch, pool_parent, "threads_parent", "catch_signals", end_with=int)
        common.signal_socket = lambda: self.socketpair()[0]

    def fork(self):
        self.children.append(Child(*self.ends[-2:]))
        return len(self.children)

    def run(self):
        return pool_parent.main(["2", "python", "worker"])

    def start(self, **fields):
        """Let both children load the program, and return them."""
        for index in range(2):
            assert len(self.children) == index + 1
            assert self.children[index].messages() == [[]]
            self.children[index].report(started=PROGRAM, **fields)
            yield
        return self.children[:]


def exit_fork(status):
    raise SystemExit(status)


@pytest.fixture
def system(monkeypatch):
    with PoolSystem(monkeypatch) as system:
        yield system


# -- starts


@pytest.mark.parametrize("error", [None, OSError("no such program")])
def test_fork_runs_a_keeper_with_only_its_own_sockets_and_exits(system, monkeypatch, error):
    def keep(command, control):
        pid, descriptor, _, role = system.os.environ[pool_parent.CONNECTION_VARIABLE].split(":")
        seen.extend([command, int(pid), os.get_inheritable(int(descriptor)), role])
        seen.append([each.recv(1, socket.MSG_DONTWAIT) for each in system.ends])
        if error:
            raise error

    seen, signals = [], imitate(monkeypatch, pool_parent, "signal", "set_wakeup_fd")
    system.os.fork, system.os.environ, system.keeper.keep = lambda: 0, {}, keep
    with pytest.raises(SystemExit):
        system.run()
    assert seen == [["python", "worker"], os.getpid(), True, "queues", [b""] * 3]
    assert system.log == ([f"failed to start a worker process: {error}"] if error else [])
    signals.set_wakeup_fd.assert_called_once_with(-1)


@pytest.mark.parametrize("has_memory_files", [False, True])
def test_children_inherit_a_file_without_a_name_for_their_locks(monkeypatch, has_memory_files):
    if not has_memory_files:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    with open(locks := pool_parent._anonymous_file(), "rb"):
        assert (os.get_inheritable(locks), os.fstat(locks).st_nlink) == (True, 0)


@pytest.mark.parametrize("status", [0, 2, -SIGSEGV])
@scenario
def test_worker_ends_like_a_first_child_that_does_not_start(system, status):
    yield 1
    [child] = system.children
    child.exit(status)
    return status


def test_worker_fails_if_its_first_fork_does(system):
    system.os.fork = Mock(side_effect=OSError(errno.EAGAIN, "no room"))
    assert system.run() == 1
    assert "no room" in system.log[0]


@scenario
def test_later_fork_is_repeated_after_a_pause(system):
    system.os.fork = Mock(side_effect=OSError)
    system.children[0].report(started=PROGRAM)
    yield STABLE_SECONDS - BEAT_SECONDS
    assert system.os.fork.call_count == 1
    system.os.fork = system.fork
    yield BEAT_SECONDS
    assert len(system.children) == 2


@pytest.mark.parametrize("is_signalled", [False, True])
@scenario
def test_program_that_loads_only_once_fails_with_the_remedy(system, is_signalled):
    system.children[0].report(started=PROGRAM)
    system.send_signals(SIGHUP)
    for _ in range(pool_parent.START_ROUNDS):
        yield 1
        system.children[-1].exit(-SIGHUP if is_signalled else 1)
    yield
    assert ("must not take a port" in system.log[-1]) != is_signalled
    system.children[0].exit(0)
    return None if is_signalled else 1


@scenario
def test_first_child_of_a_program_without_queues_is_ended_once(system):
    first = system.children[0]
    first.report(started=PROGRAM | {"queues": 0, "schedules": 3})
    yield 1
    assert (first.messages(), first.signals()) == ([[], "retire"], [])
    first.exit(0)
    yield 1
    assert (len(system.children), system.log) == (2, [])


@pytest.mark.parametrize(
    ("age", "fields", "status", "ending"),
    [
        (0, {}, 0, "exited with status 0; starting another in 0.5 s"),
        (0, {"is_retiring": True}, 0, None),
        (0, {"is_retiring": True}, 3, "exited with status 3; starting another in 0.5 s"),
        (STABLE_SECONDS, {}, 0, None),
        (STABLE_SECONDS, {}, -SIGSEGV, "was killed by SIGSEGV; starting another in 0.0 s"),
    ],
)
@scenario
def test_idle_child_is_replaced_at_once_unless_it_fails_early(system, age, fields, status, ending):
    first, _ = yield from system.start()
    yield age
    first.report(**fields)
    first.exit(status)
    yield
    assert system.log == ([f"a worker process {ending}"] if ending else [])
    assert len(system.children) == (2 if ending and not age else 3)


@pytest.mark.parametrize("recovers", [False, True])
@scenario
def test_backoff_doubles_once_per_round_up_to_its_limit_and_ends(system, monkeypatch, recovers):
    monkeypatch.setattr(pool_parent, "MAX_BACKOFF_SECONDS", 2)
    yield from system.start()
    for delay in (0.5, 1, 2, 2):
        count = len(system.children)
        for child in system.children[-2:]:
            child.exit(1)
        yield delay - BEAT_SECONDS
        assert len(system.children) == count
        yield BEAT_SECONDS
        assert len(system.children) == count + 2
    if recovers:
        system.children[-1].report(started=PROGRAM)
        yield STABLE_SECONDS
        system.children[-1].exit(0)
    yield 0 if recovers else STABLE_SECONDS + 3
    system.children[-1].exit(1)
    yield
    assert system.log[-1].endswith("in 0.5 s")


@scenario
def test_parent_is_connected_to_a_member_only_while_no_child_is(system, short_path):
    member = system.enter_context(socket.socket(socket.AF_UNIX))
    member.bind(bytes(short_path / "member"))
    member.listen()
    member.setblocking(False)
    paths = [bytes(short_path / name).hex() for name in ("member", "missing")]
    first, second = yield from system.start(members=paths)
    first.exit(0)
    yield 1
    assert not select.select([member], [], [], 0)[0]
    second.report(is_exiting=True)
    yield 1
    connection = system.enter_context(member.accept()[0])
    assert not select.select([member, connection], [], [], 0)[0]
    system.children[2].report(started=PROGRAM)
    yield
    assert connection.recv(1, socket.MSG_DONTWAIT) == b""


@scenario
def test_tick_counts_as_long_from_its_first_report_until_its_end(system):
    system.children[0].report(started=PROGRAM | {"schedules": 2})
    yield
    for seconds, count in [(2, 3), (2, 3), (3, 4)]:
        for _ in range(seconds):
            system.children[2].work()
            yield 1
        system.children[2].report()
        yield 1
        assert len(system.children) == count


@pytest.mark.parametrize(
    ("schedules", "period", "seconds", "most"),
    [
        (8, 6, 0.4, 1),
        (16, 6, 0.4, 2),
        (8, 6, 1.5, 5),
        (10, 10, 2.5, 6),
        (4, 5, 2, 4),
        (2, 1, 0.9, 2),
        (15, 2, 0.2, 4),
        (30, 60, 2.5, 2),
        (20, 1, 0.001, 1),
        (150, 1, 0.001, 4),
    ],
)
@scenario
def test_ticks_that_fit_their_period_all_run_in_few_processes(
    system, schedules, period, seconds, most
):
    def run_all_ticks():
        """Run one tick of each schedule, in rounds, and return the time that this took."""
        began, left = system.now, schedules
        while left:
            children = system.children[2:][:left]
            left -= len(children)
            for child in children:
                child.work()
            yield
            yield seconds // BEAT_SECONDS * BEAT_SECONDS
            system.now += seconds % BEAT_SECONDS
            for child in children:
                child.report()
            yield
            system.now += 0.01  # the next claim
        return system.now - began

    program = PROGRAM | {"schedules": schedules}
    system.children[0].report(started=program, max_lateness=period, ticks_per_window=schedules)
    yield
    for _ in range(6):
        total = yield from run_all_ticks()
        assert total - seconds < period, "the last tick starts in time, also in the first burst"
        yield max(0, period - total)
    assert total < period
    assert len(system.children[2:]) <= most


@pytest.mark.parametrize(
    ("start_seconds", "is_retired"), [(0, True), (5, False)], ids=["quick start", "slow start"]
)
@scenario
def test_spare_process_ends_only_if_that_cannot_cost_a_tick(
    system, monkeypatch, start_seconds, is_retired
):
    monkeypatch.setattr(tick_load, "SPARE_SECONDS", 5)
    program = PROGRAM | {"schedules": 2}
    yield start_seconds
    system.children[0].report(started=program, max_lateness=8)
    yield
    system.children[2].work()
    yield tick_load.LONG_TICK_SECONDS + 1
    first, second = system.children[2:]
    for child in (first, second):
        child.report(started=program)
    yield 4
    assert first.messages() == second.messages() == [[]]
    yield 2
    assert first.messages() + second.messages() == [pool_parent.RETIRE] * is_retired


@scenario
def test_idle_children_are_not_retired_while_one_is_missing(system):
    program = PROGRAM | {"schedules": 3}
    system.children[0].report(started=program)
    yield
    for _ in range(2):
        system.children[-1].work()
        yield tick_load.LONG_TICK_SECONDS + 1
    first, second, third = system.children[2:]
    for child in (first, second):
        child.report(started=program)
    third.exit(1)
    yield 1
    assert first.messages() == second.messages() == [[]]


@scenario
def test_instant_tick_gets_no_further_process_even_if_starts_are_slow(system):
    yield 2
    system.children[0].report(started=PROGRAM | {"schedules": 2}, max_lateness=1)
    yield
    system.children[2].work()
    yield
    system.children[2].report()
    yield 1
    assert len(system.children) == 3


def run_short_ticks(system, child):
    """Keep a child busy for a second, with ticks of which none counts as long."""
    for _ in range(10):
        child.work()
        yield
        system.now += 0.1
        child.report()
        yield


@scenario
def test_short_ticks_get_a_further_process_even_after_a_long_idle_time(system):
    system.children[0].report(started=PROGRAM | {"schedules": 20}, max_lateness=1)
    yield 10
    yield from run_short_ticks(system, system.children[2])
    assert len(system.children) == 4


@pytest.mark.parametrize(("fields", "count"), [({"is_retiring": True}, 2), ({}, 1)])
@scenario
def test_slow_replacement_after_max_jobs_counts_as_load(system, fields, count):
    program = PROGRAM | {"schedules": 5}
    system.children[0].report(started=program, max_lateness=3)
    yield
    child = system.children[2]
    child.report(started=program, max_lateness=3)
    yield 1
    child.report(**fields)
    child.exit(0)
    yield 10
    assert len(system.children[3:]) == count


@scenario
def test_process_soon_counts_as_free_after_a_long_tick(system):
    system.children[0].report(started=PROGRAM | {"schedules": 20}, max_lateness=1)
    yield
    system.children[2].work()
    yield 10
    system.children[2].report()
    yield 1
    yield from run_short_ticks(system, system.children[3])
    assert len(system.children) == 4


@pytest.mark.parametrize("is_stopping", [False, True])
@scenario
def test_retired_child_that_does_not_exit_is_killed_and_is_no_failure(system, is_stopping):
    first, second = yield from system.start()
    first.report(is_retiring=True)
    second.report(is_exiting=True)
    yield 2 * pool_parent.EXIT_SECONDS  # it is still closing its store
    first.report(is_exiting=True)
    yield pool_parent.EXIT_SECONDS - BEAT_SECONDS
    assert first.signals() == []
    yield 1
    assert (first.signals(), second.signals()) == ([SIGKILL], [])
    system.send_signals(*[SIGTERM] * is_stopping)
    first.exit(-SIGKILL)
    yield
    [line] = system.log
    assert "has left a thread running" in line
    assert len(system.children) == (2 if is_stopping else 3)
    second.exit(0)
    return 0 if is_stopping else None


# -- signals


@pytest.mark.parametrize(("statuses", "expected"), [((0, 0), 0), ((3, 0), 1), ((0, -SIGKILL), 1)])
@scenario
def test_stop_reaches_each_child_once_and_waits_for_all(system, statuses, expected):
    children = yield from system.start()
    system.send_signals(SIGTERM)
    for child, status in zip(children, statuses, strict=True):
        yield 1
        assert (child.messages(), child.signals(), system.children) == ([None], [], children)
        child.exit(status)
    return expected


@scenario
def test_second_stop_is_passed_on_and_the_third_kills(system):
    first, second = yield from system.start()
    system.send_signals(SIGTERM, SIGTERM)
    first.exit(0)
    yield
    assert (second.messages(), second.signals()) == ([None, None], [])
    system.send_signals(SIGINT)
    yield
    assert second.signals() == [SIGKILL]
    second.exit(-SIGKILL)
    return -SIGINT


@scenario
def test_child_is_killed_when_the_first_stop_has_lasted_too_long(system):
    first, second = yield from system.start()
    system.send_signals(SIGTERM)
    yield PROGRAM["stop_seconds"] - BEAT_SECONDS
    system.send_signals(SIGTERM)
    first.exit(0)
    yield
    assert second.signals() == []
    yield 1
    assert second.signals() == [SIGKILL]
    second.exit(-SIGKILL)
    return 1


@pytest.mark.parametrize("has_failed", [False, True])
@scenario
def test_loading_child_is_stopped_by_a_signal_and_does_not_set_the_status(system, has_failed):
    system.children[0].report(started=PROGRAM)
    yield
    first, loading = system.children
    if has_failed:
        first.report(has_failed=True)
        yield
    system.send_signals(SIGINT)
    yield
    assert first.messages() == [[], None]
    assert loading.signals() == [SIGTERM if has_failed else SIGINT]
    first.exit(0)
    loading.exit(-SIGINT)
    return int(has_failed)


@scenario
def test_other_signal_waits_for_the_handlers_of_all_children_but_the_first(system):
    first = system.children[0]
    system.send_signals(SIGHUP)
    yield
    assert first.signals() == [SIGHUP]
    first.report(started=PROGRAM)
    yield
    second = system.children[1]
    first.report(is_exiting=True, is_retiring=True)
    system.send_signals(SIGUSR1)
    yield
    assert first.signals() == second.signals() == []
    first.exit(0)
    yield
    for child in (second, system.children[2]):
        child.report()
        yield 1
        assert child.signals() == [SIGUSR1]


@pytest.mark.parametrize("is_stopping", [False, True])
@pytest.mark.parametrize("is_exiting", [False, True])
@scenario
def test_signal_ends_the_worker_only_if_it_kills_a_serving_child(system, is_exiting, is_stopping):
    children = yield from system.start()
    system.send_signals(SIGHUP, *[SIGTERM] * is_stopping)
    for child in children:
        if is_exiting:
            child.report(is_exiting=True)
        child.exit(-SIGHUP)
    if is_exiting:
        return 0 if is_stopping else None
    return -SIGHUP


@pytest.mark.parametrize(
    ("is_exiting", "number", "expected"),
    [(True, SIGTERM, 0), (True, SIGINT, 0), (True, SIGSEGV, 1), (False, SIGTERM, 1)],
)
@scenario
def test_stop_signal_that_kills_an_exiting_child_is_no_failure(
    system, is_exiting, number, expected
):
    first, second = yield from system.start()
    if is_exiting:
        first.report(is_exiting=True)
    system.send_signals(SIGTERM)
    first.exit(-number)
    second.exit(0)
    return expected


@scenario
def test_parent_adopts_and_ends_only_the_tree_of_a_killed_keeper(system):
    first, second = yield from system.start()
    pool_parent.threads_parent.catch_signals.assert_called_once()
    system.tree.prctl.assert_called_once_with(system.tree.PR_SET_CHILD_SUBREAPER, 1)
    first.keeper.close()
    system.send_signals(SIGCHLD)
    yield
    system.keeper.JobTree.assert_called_once_with(excluded=[2, INHERITED])
    system.keeper.JobTree().kill.assert_called_once()
    system.keeper.reap.assert_called_once()
    assert (second.signals(), "SIGKILL" in system.log[0]) == ([], True)


# -- jobs


@pytest.mark.parametrize(
    ("status", "crash"),
    [
        (0, "its process exited with status 0"),
        (-SIGKILL, "its process was killed by SIGKILL, perhaps for lack of memory"),
        (-99, "its process was killed by signal 99"),
    ],
)
@scenario
def test_claim_of_a_crashed_job_goes_to_an_idle_child_with_the_cause(system, status, crash):
    first, second = yield from system.start()
    first.work()
    first.exit(status)
    yield
    assert second.messages() == [[CLAIM | {"is_alone": True, "crash": crash}]]
    assert system.children[2].messages() == [[]]
    assert system.log == [f"the job has crashed: {crash}"]


@pytest.mark.parametrize("state", ["is_busy", "is_loading", "is_exiting", "is_retiring"])
@scenario
def test_claim_goes_only_to_the_new_child_if_none_is_idle(system, state):
    system.children[0].report(started=PROGRAM)
    yield
    first, second = system.children
    if state != "is_loading":
        second.report(started=PROGRAM, **{state: True})
    if state == "is_busy":
        second.work()
    first.work(is_overdue=True)
    first.exit(0)
    yield
    system.children[2].report(started=PROGRAM)
    yield
    assert system.children[2].messages() == [[CLAIM | {"is_alone": True}]]
    assert (second.messages(), system.log) == ([[]], [])


@pytest.mark.parametrize(("seconds", "count"), [(SETTLE_SECONDS - 2, 2), (SETTLE_SECONDS, 0)])
@scenario
def test_recent_claims_of_a_child_that_dies_are_handed_over_again(system, seconds, count):
    idle, _ = yield from system.start()
    for pause in (1, seconds):
        system.children[-1].work(is_overdue=True)
        system.children[-1].exit(0)
        yield pause
    (heir := system.children[-1]).report(started=PROGRAM)
    idle.exit(1)
    yield
    claims = [each for message in heir.messages() for each in message]
    assert claims == [CLAIM | {"is_alone": True, "is_logged": True}] * count


@pytest.mark.parametrize("title", ["the job", "the next job"])
@scenario
def test_child_is_killed_at_its_deadline_and_only_the_overdue_job_is_blamed(system, title):
    first, second = yield from system.start()
    ends_at = system.now + 2
    while system.now <= ends_at:
        assert first.signals() == []
        first.work(ends_at=ends_at, max_silence=0)
        yield 0.5
    assert first.signals() == [SIGKILL]
    first.work(claim=CLAIM | {"title": title})
    first.exit(-SIGKILL)
    yield
    assert second.messages() == [[CLAIM | {"title": title, "is_alone": title == "the job"}]]
    assert system.log == [f"{title} was ended: its process was killed by SIGKILL"]


@pytest.mark.parametrize(
    ("limit", "silence", "reason"), [(2, 9, "its limit"), (9, 2, "blocked its process for 2 s")]
)
@scenario
def test_blocked_child_gets_time_to_dump_its_stacks(system, limit, silence, reason):
    first, second = yield from system.start()
    first.work(ends_at=system.now + limit, max_silence=silence)
    for pause, signals in [(1.75, []), (0.25, [DUMP_SIGNAL]), (0, []), (1, [SIGKILL])]:
        second.report()
        yield pause
        assert first.signals() == signals
    assert system.log == ["the job has blocked its process for 2 s; ending it"]
    first.exit(-SIGKILL)
    yield
    assert reason in second.messages()[0][0]["reason"]


@scenario
def test_neither_a_pause_of_the_parent_nor_a_silence_without_a_limit_ends_a_job(system):
    first, second = yield from system.start()
    first.work(ends_at=system.now + 500, max_silence=3)
    second.work(max_silence=1)
    yield
    system.now += 100
    yield 2
    assert first.signals() == second.signals() == []


@scenario
def test_kill_of_an_overdue_job_does_not_fail_a_stop(system):
    first, second = yield from system.start()
    first.work(ends_at=system.now)
    system.send_signals(SIGTERM)
    yield 1
    first.exit(-SIGKILL)
    second.exit(0)
    return 0


@scenario
def test_message_can_arrive_in_parts(system):
    line = line_of({"run": None, "started": PROGRAM})
    for part, count in [(line[:9], 1), (line[9:], 2)]:
        system.children[0].connection.sendall(part)
        yield
        assert len(system.children) == count
