"""A worker with ``--processes``: one job per process, which a limit or a crash ends alone."""

import os
import re
import signal
import sys
import time
from pathlib import Path

import pytest

from clusterconsensus.jobs import Jobs
from clusterconsensus.jobs.worker.pool_keeper import MEMBER_SCRIPT
from clusterconsensus.store.shared.process.roster import LINGER_SECONDS
from clusterconsensus.store.shared.process.spawn import BOOTSTRAP
from tests.harness.members import member_pid, stop_member
from tests.harness.ports import free_ports
from tests.harness.processes import ROOT, Process, is_alive
from tests.jobs.processes import Site
from tests.support.patience import BUSY, PATIENCE
from tests.sync.helpers import served, until
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked

slow = pytest.mark.slow
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc or prctl")

PROGRAM = r"""
import asyncio, ctypes, os, re, signal, subprocess, sys, time
from clusterconsensus import store, sync
from clusterconsensus.jobs import Jobs
from tests.harness.processes import is_alive

def note(path, *words):
    with open(path, "a") as file:
        file.write(" ".join(map(str, [*words, os.getpid()])) + "\n")

note("imports", time.time())
if os.path.exists("broken"):
    raise ImportError("broken on purpose")

jobs = Jobs({store})
STOP = dict(time_limit={limit}, stop_at_limit={stops})

def survivors():
    pids = open("tree").read().split() if os.path.exists("tree") else []
    return sum(is_alive(int(pid)) for pid in pids)

def misbehave(how):
    note("tree")
    subprocess.run(["sh", "-c", "sleep 1000 & echo $! >> tree"], start_new_session=True)
    try:
        while how == "loop":
            time.sleep(0.01)
    finally:
        note("cleanups")
    while how == "stubborn":
        try:
            time.sleep(0.01)
        except BaseException:
            pass
    if how == "sleep":
        time.sleep(1000)
    elif how == "lock":
        ctypes.PyDLL(None).sleep(1000)
    elif how == "exit":
        os._exit(0)
    else:
        os.kill(os.getpid(), getattr(signal, how))
        time.sleep(1000)  # another thread may receive the signal

def wait():
    while not os.path.exists("release"):
        time.sleep(0.01)

@jobs.queue("bad", max_tries={tries}, backoff=0, ttl={ttl}, **STOP)
{kind}def bad(how: str, entry):
    note("bad", entry.tries, survivors())
    {awaiting}
    misbehave(how)

@jobs.queue("held", max_tries=1, ttl=600)
def held(_, entry):
    note("held", entry.tries)
    wait()
    note("done", entry.tries)

for name in ("first", "second"):
    jobs.queue(name, str)(lambda value: note("quick", value))
"""

AWAITING = """if how == "await":
        note("tree")
        await asyncio.sleep(1000)"""

SCHEDULES = """
@jobs.schedule("ticks", every=1)
def tick():
    note("ticks")

@jobs.schedule("other", every=1, ttl=600, **STOP)
def other():
    note("other", survivors())
    if os.path.exists("once"):
        how = open("once").read()
        os.remove("once")
        misbehave(how)
"""


@pytest.fixture
def site(tmp_path):
    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        site.store, site.address = store, address
        site.bad, site.held = store.queue("bad", str), store.queue("held")
        site.first, site.second = store.queue("first", str), store.queue("second", str)
        site.environment["PYTHONPATH"] = str(ROOT)
        yield site


def start(
    site, count, *arguments, more="", is_async=False, prefix=(), option="--processes", **changes
):
    store = f"{'store' if is_async else 'sync'}.StoreClient([{site.address!r}])"
    values = {"store": store, "limit": 0.5, "stops": True, "tries": 2, "ttl": 600}
    values |= {"kind": "async " * is_async, "awaiting": AWAITING * is_async}
    site.write("shop.py", PROGRAM.format(**values | changes) + more)
    worker = ["-m", "clusterconsensus", "worker", "shop", option, count, *arguments]
    options = {"cwd": site.directory, "env": site.environment, "is_group": True}
    command = [*prefix, sys.executable, *worker]
    return site.enter_context(Process(command, site.directory / "log", **options))


def noted(site, path):
    """Return the numbers of each line, of which the last is the process id."""
    return [tuple(map(int, line.split())) for line in site.lines(path)]


def pids(site, path):
    return [int(line.split()[-1]) for line in site.lines(path)]


def until_started(site, count):
    until(lambda: site.logged("running queue 'second'") >= count)


def hold(site, count=1):
    for _ in range(count):
        site.held.put(b"")
    until(lambda: len(site.lines("held")) == count)


def check_held_job_finishes_once(site):
    site.write("release", "")
    until(lambda: site.held.size() == 0)
    assert site.lines("held") == site.lines("done")
    assert len(site.lines("done")) == 1
    assert site.held.dead() == []


# -- time limits and crashes


@pytest.mark.slow
def test_stopped_job_ends_with_its_descendants_before_the_retry_and_spares_other_jobs(site):
    worker = start(site, 2, limit=0.3)
    hold(site)
    site.bad.put("loop")
    [letter] = until(site.bad.dead_letters)
    assert letter.error == "TimeoutError: the job exceeded its time limit of 0.3 s"
    assert [each[0] for each in noted(site, "bad")] == [1, 2]
    if sys.platform == "linux":  # elsewhere, an orphan escapes
        assert [each[1] for each in noted(site, "bad")] == [0, 0]
        assert not any(map(is_alive, pids(site, "tree")))
    check_held_job_finishes_once(site)
    worker.terminate()
    assert worker.wait(PATIENCE) == 0


@slow
@needs_linux
@pytest.mark.parametrize(
    ("how", "is_async"),
    [("loop", False), ("stubborn", False), ("lock", False), ("SIGSTOP", False), ("await", True)],
)
def test_process_ends_within_five_seconds_of_the_limit(site, how, is_async):
    start(site, 2, is_async=is_async, tries=1, limit=1)
    hold(site)
    site.bad.put(how)
    [(_, _, pid)] = until(lambda: noted(site, "bad"))
    began = time.monotonic()
    until(lambda: not is_alive(pid))
    assert time.monotonic() - began < 1 + 5 * BUSY
    [letter] = until(site.bad.dead_letters)
    assert letter.error == "TimeoutError: the job exceeded its time limit of 1 s"
    assert not any(map(is_alive, pids(site, "tree")))
    until(lambda: site.logged("is a dead letter"))
    assert site.logged("in misbehave") or how in ("SIGSTOP", "await")
    assert site.lines("cleanups") or how == "await"
    check_held_job_finishes_once(site)


@slow
@needs_linux
def test_job_that_holds_the_interpreter_lock_ends_before_its_claim_expires(site):
    start(site, 2, limit=600, ttl=4)
    until_started(site, 2)
    site.bad.put("lock")
    until(lambda: len(site.lines("bad")) == 2)
    assert [each[:2] for each in noted(site, "bad")] == [(1, 0), (2, 0)]
    assert site.logged("failed: TimeoutError: the job blocked its process for 2 s")
    assert not site.logged("exceeded its time limit")


@slow
@pytest.mark.parametrize(
    ("how", "text"), [("SIGKILL", "was killed by SIGKILL"), ("exit", "exited with status 0")]
)
def test_crash_uses_one_try_of_its_job_and_the_log_names_the_signal(site, how, text):
    start(site, 2, limit=600)
    hold(site)
    site.bad.put_many([how, how])
    until(lambda: len(site.bad.dead()) == 2)
    assert all(each.tries == 2 and text in each.error for each in site.bad.dead_letters())
    assert sorted(each[0] for each in noted(site, "bad")) == [1, 1, 2, 2]
    assert site.logged(f"has crashed: its process {text}") == 4
    assert not site.logged("will run alone")
    check_held_job_finishes_once(site)


@slow
def test_each_of_repeated_crashes_is_logged_once(site):
    start(site, 3, limit=600, tries=3)
    until_started(site, 3)
    site.bad.put("exit")
    until(lambda: site.logged("is a dead letter"))
    until_started(site, 6)  # each has settled the claims that it got at its start
    assert [each[0] for each in noted(site, "bad")] == [1, 2, 3]
    assert site.logged("failed: ChildProcessError") == 3


@slow
@needs_linux
def test_async_job_whose_cleanup_fails_at_the_limit_ends_with_its_descendants(site):
    more = """
@jobs.queue("untidy", max_tries=2, backoff=0, **STOP)
async def untidy(_):
    note("bad", survivors())
    subprocess.run(["sh", "-c", "sleep 1000 & echo $! >> tree"])
    try:
        await asyncio.sleep(1000)
    finally:
        raise OSError("the cleanup has failed")
"""
    start(site, 1, more=more, is_async=True)
    site.store.queue("untidy").put(b"")
    until(lambda: len(site.lines("bad")) == 2)
    assert [each[0] for each in noted(site, "bad")] == [0, 0]


def delete_the_only_claim(site):
    [key] = [each.key for each in site.store.range().kvs if each.lease]
    site.store.delete(key)


@slow
@needs_linux
@pytest.mark.parametrize("how", ["loop", "sleep"])
def test_job_that_loses_its_entry_ends_with_its_descendants(site, how):
    start(site, 1, limit=600)
    site.bad.put(how)
    until(lambda: len(site.lines("tree")) == 2)
    tree = pids(site, "tree")
    delete_the_only_claim(site)
    until(lambda: len(site.lines("bad")) == 2)
    assert not any(map(is_alive, tree))
    assert not site.logged("crashed")


@slow
def test_job_without_descendants_that_loses_its_entry_keeps_its_process(site):
    more = """
@jobs.queue("plain", backoff=0, **STOP)
def plain(_):
    note("plain")
    wait()
"""
    start(site, 1, more=more, limit=600)
    site.store.queue("plain").put(b"")
    until(lambda: site.lines("plain"))
    delete_the_only_claim(site)
    until(lambda: len(site.lines("plain")) == 2)
    assert len(set(pids(site, "plain"))) == 1


@slow
def test_job_beyond_a_limit_that_does_not_stop_it_keeps_its_process_for_the_grace_period(site):
    start(site, 1, "--grace", "2s", stops=False, tries=1)
    site.bad.put("sleep")
    [(_, _, pid)] = until(lambda: noted(site, "bad"))
    site.first.put("next")
    until(site.bad.dead)
    until(lambda: site.lines("quick"))
    assert pids(site, "quick") != [pid]
    assert not is_alive(pid)
    assert site.logged("is overdue: the job exceeded its time limit")


TASKS = """
@jobs.task(max_tries=2, backoff=0, **STOP)
{kind}def task(how: str):
    note("task", survivors())
    if how == "await":
        subprocess.run(["sh", "-c", "sleep 1000 & echo $! >> tree"])
        await_or_not
    misbehave(how)

@jobs.queue("submit")
{kind}def submit(how: str):
    try:
        result = {wait}task.enqueue(how)
        {wait}result.wait(timeout=600)
    except Exception as error:
        note("outcome", error)
"""


@slow
@needs_linux
@pytest.mark.parametrize(
    ("how", "text"),
    [
        ("loop", "time limit"),
        ("lock", "time limit"),
        ("await", "time limit"),
        ("SIGKILL", "SIGKILL"),
    ],
)
def test_task_has_exactly_its_tries_and_no_retry_beside_its_descendants(site, how, text):
    is_async = how == "await"
    more = TASKS.format(kind="async " * is_async, wait="await " * is_async)
    more = more.replace("await_or_not", "await asyncio.sleep(1000)" if is_async else "pass")
    start(site, 2, more=more, is_async=is_async, limit=600 if how == "SIGKILL" else 0.5)
    site.store.queue("submit", str).put(how)
    [outcome] = until(lambda: site.lines("outcome"))
    assert text in outcome
    assert [each[0] for each in noted(site, "task")] == [0, 0]


LAST_TRY = """
@jobs.task(max_tries=1, ttl=600, **STOP)
def doomed(how: str):
    if how == "lock":
        ctypes.PyDLL(None).sleep(1000)
    misbehave(how)

del jobs.internals.registrations["sweep of tasks"]  # it would hide a late dead letter
"""


@slow
@pytest.mark.parametrize(
    ("how", "limit", "event"),
    [
        ("SIGKILL", 600, "has crashed: its process was killed by SIGKILL"),
        ("lock", 2 * BUSY, "was ended: its process was killed by SIG"),
    ],
    ids=["crash", "limit"],
)
def test_task_that_dies_in_its_last_try_is_named_and_is_a_dead_letter(site, how, limit, event):
    jobs = Jobs(site.store)
    result = jobs.task(name="shop.doomed")(lambda how: None).enqueue(how)
    start(site, 1, more=LAST_TRY, limit=limit)
    queue = site.store.queue("jobs-tasks:default")
    [letter] = until(queue.dead_letters)
    assert (letter.task_id, letter.tries, queue.size()) == (result.id, 1, 0)
    assert ("SIGKILL" if how == "SIGKILL" else "time limit") in letter.error
    assert site.logged(f"ERROR clusterconsensus.jobs task {result.id} ('shop.doomed') {event}") == 1
    for line in site.lines("log"):
        if "shop.doomed" in line:
            assert re.match(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} [A-Z]+ clusterconsensus", line)


@pytest.mark.slow
def test_crash_uses_one_try_keeps_earlier_output_and_passes_the_turn_on(site):
    more = """
@jobs.queue("prints")
def prints(_):
    print("no line end", end="")
    note("bad", 0)
"""
    site.environment.pop("PYTHONUNBUFFERED", None)
    site.bad.put("exit")
    site.store.queue("prints").put_many([b"", b""])
    start(site, 1, more=more, limit=600)
    until(lambda: len(site.lines("bad")) == 4)
    assert [each[0] for each in noted(site, "bad")] == [1, 0, 2, 0]
    [letter] = site.bad.dead_letters()
    assert letter.error == "ChildProcessError: its process exited with status 0"
    until(lambda: "".join(site.lines("log")).count("no line end") == 2)


# -- sharing the work


@pytest.mark.slow
def test_process_runs_one_job_at_a_time_and_the_sweep_gets_no_process(site):
    worker = start(site, 1, more="jobs.task(name='idle')(lambda: None)")
    hold(site)
    id = site.first.put("next")
    until(lambda: site.store.range(".schedules/").kvs)
    assert site.first.status(id) == "waiting"
    check_held_job_finishes_once(site)
    until(lambda: site.lines("quick"))
    if sys.platform == "linux":
        assert len(Path(f"/proc/{worker.pid}/task/{worker.pid}/children").read_text().split()) == 1
    assert len(site.lines("imports")) == 1


EXIT_HOOK = """
import atexit

@atexit.register
def flush():
    note("hooks")
    wait()
    note("flushed")
"""


@slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("option", ["--processes", "--threads"])
def test_stop_signal_does_not_interrupt_the_exit_hook_of_a_child(site, option, number):
    worker = start(site, 1, more=EXIT_HOOK, option=option)
    until_started(site, 1)
    worker.terminate()
    [child] = until(lambda: pids(site, "hooks"))
    os.kill(child, number)
    site.write("release", "")
    assert (worker.wait(PATIENCE), pids(site, "flushed")) == (0, [child])
    assert [line for line in site.lines("log") if " INFO " not in line] == []


LATE_SIGNALS = """
import gc, signal, socket
from clusterconsensus.jobs.worker import pool_keeper, pool_parent, threads_parent

threads_parent.catch_signals()
ours, theirs = socket.socketpair()
{supervise}
gc.collect()
signal.raise_signal(signal.SIGCHLD)
signal.raise_signal(signal.SIGTERM)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "supervise",
    [
        "threads_parent.main(['true'])",
        "pool_parent.main(['1', 'true'])",
        "pool_keeper.keep(['true'], ours)",
    ],
)
def test_signal_after_the_exit_of_the_last_child_prints_nothing(tmp_path, supervise):
    with Site(tmp_path) as site:
        parent = site.python("-c", LATE_SIGNALS.format(supervise=supervise))
        assert (parent.wait(PATIENCE), site.lines("log")) == (0, [])


@slow
@pytest.mark.parametrize("is_async", [False, True])
def test_max_jobs_replaces_a_process_without_a_try_an_error_or_a_pause(site, is_async):
    site.write("release", "")
    site.held.put_many([b""] * 2)
    task = Jobs(site.store).task(name="leak")(lambda: None)
    results = task.enqueue_many([()] * 5)
    more = "jobs.task(name='leak', max_tries=1)(lambda: note('done', 1))"
    worker = start(site, 1, "--max-jobs", "3", more=more, is_async=is_async)
    for each in results:
        each.wait(timeout=PATIENCE)
    a, b, c = pids(site, "imports")
    assert noted(site, "done") == [(1, pid) for pid in (a, a, a, b, b, b, c)]
    assert site.logged("has reached --max-jobs") == 2
    worker.terminate()
    assert worker.wait(PATIENCE) == 0
    assert [line for line in site.lines("log") if " INFO " not in line] == []


@slow
def test_max_jobs_replaces_a_process_whose_job_has_leaked_a_thread(site):
    results = Jobs(site.store).task(name="leak")(lambda: None).enqueue_many([()] * 2)
    more = """
import threading
@jobs.task(name="leak", max_tries=1)
def leak():
    threading.Thread(target=time.sleep, args=[3600], daemon=False).start()
"""
    start(site, 1, "--max-jobs", "1", "--grace", "3600", more=more)
    results[1].wait(timeout=PATIENCE)
    assert site.logged("has left a thread running")


@slow
def test_stop_while_the_last_jobs_failure_waits_for_a_handler_is_no_retirement(site):
    more = """
import logging

class Stuck(logging.Handler):
    def emit(self, record):
        note("handling")
        wait()

logging.getLogger("clusterconsensus").addHandler(Stuck(logging.ERROR))
jobs.queue("failing", str, max_tries=1)(lambda value: 1 / 0)
"""
    site.store.queue("failing", str).put("")
    worker = start(site, 1, "--max-jobs", "1", "--grace", "0", more=more)
    until(lambda: site.lines("handling"))
    worker.terminate()
    assert worker.wait(PATIENCE) == 0
    assert site.logged("ZeroDivisionError")
    assert not site.logged("has reached --max-jobs")
    assert not site.logged("has left a thread running")


@slow
def test_ticks_that_together_outlast_their_period_get_a_further_process(site):
    more = """
for name in "ab":
    jobs.schedule(name, every=1)(lambda: (note("ticks"), time.sleep(0.7)))
"""
    start(site, 1, more=more)
    until(lambda: len(set(pids(site, "ticks"))) == 2)


@slow
def test_short_ticks_of_many_schedules_share_their_processes(site):
    more = """
for name in "abcdefgh":
    jobs.schedule(name, every=3)(lambda: (note("ticks"), time.sleep(0.1)))
"""
    start(site, 1, more=more)
    until(lambda: len(site.lines("ticks")) >= 24)
    assert len(set(pids(site, "ticks"))) <= 3  # one, unless the machine is slow


@slow
def test_ticks_that_outlast_a_max_lateness_get_a_further_process(site):
    more = """
for name in "ab":
    jobs.schedule(name, every=1, max_lateness=0.9)(lambda: (note("ticks"), time.sleep(1.2)))
"""
    start(site, 1, more=more)
    until(lambda: len(set(pids(site, "ticks"))) == 2)


@slow
def test_schedule_whose_ticks_crash_starves_no_other(site):
    more = """
def crash(number):
    note("ticks", number)
    time.sleep(0.2)
    os._exit(3)

jobs.schedule("a", every=0.1)(lambda: crash(0))
jobs.schedule("b", every=0.1)(lambda: crash(1))
jobs.schedule("c", every=0.1)(lambda: crash(2))
"""
    start(site, 1, more=more)
    until(lambda: {each[0] for each in noted(site, "ticks")} == {0, 1, 2})


@slow
def test_processes_are_reused_take_queues_in_turns_and_claim_nothing_while_busy(site):
    start(site, 1)
    hold(site)
    ids = [site.first.put_many(["first"] * 20), site.second.put_many(["second"] * 20)]
    site.first.put("first", delay=0.5)
    assert {site.first.status(ids[0][0]), site.second.status(ids[1][0])} == {"waiting"}
    assert sum(bool(each.lease) for each in site.store.range().kvs) == 1
    site.write("release", "")
    until(lambda: len(site.lines("quick")) == 41)
    names = [line.split()[0] for line in site.lines("quick")]
    assert 8 <= names[:20].count("first") <= 12
    assert set(pids(site, "quick")) == set(pids(site, "held"))


@slow
def test_idle_processes_write_nothing_and_make_one_claim_for_one_job(site):
    start(site, 4)
    until_started(site, 4)
    assert not [each for each in site.store.range().kvs if each.lease]
    before = site.store.participant.status().applied_sequence
    for count in range(1, 11):
        site.first.put("lone")
        until(lambda count=count: site.first.size() == 0 and len(site.lines("quick")) == count)
    # Each process also opens a session.
    assert site.store.participant.status().applied_sequence - before < 10 * 4 + 4


@pytest.mark.slow
def test_concurrency_of_a_queue_limits_the_processes_that_run_it(site):
    more = """
@jobs.queue("serial", concurrency=1)
def serial(_):
    note("serial")
    wait()
"""
    start(site, 2, more=more)
    until_started(site, 2)
    site.store.queue("serial").put_many([b"", b""])
    until(lambda: site.lines("serial"))
    for count in (1, 2, 3):
        site.first.put("free")
        until(lambda count=count: len(site.lines("quick")) == count)
    assert len(site.lines("serial")) == 1
    site.write("release", "")
    until(lambda: len(site.lines("serial")) == 2)


@slow
def test_ticks_wait_neither_for_busy_processes_nor_for_a_long_tick(site):
    site.write("once", "sleep")
    start(site, 1, more=SCHEDULES, limit=600)
    hold(site)
    [(_, busy)] = until(lambda: noted(site, "other"))
    count = len(site.lines("ticks"))
    until(lambda: len(site.lines("ticks")) >= count + 2)
    assert not set(pids(site, "ticks")[count:]) & {busy, *pids(site, "held")}
    assert len(site.lines("imports")) == 3


@slow
@needs_linux
@pytest.mark.parametrize("how", ["loop", "SIGSEGV"])
def test_tick_that_is_stopped_or_crashes_disturbs_no_other_job(site, how):
    site.write("once", how)
    start(site, 1, more=SCHEDULES)
    hold(site)
    until(lambda: len(site.lines("other")) >= 2)
    assert noted(site, "other")[1][0] == 0  # no survivors
    assert site.logged("killed by SIGSEGV" if how == "SIGSEGV" else "exceeded its time limit")
    check_held_job_finishes_once(site)


@slow
def test_tick_that_crashes_is_not_repeated(site):
    more = """
@jobs.schedule("crashing", every=1)
def crashing(tick):
    note("ticks", tick.token)
    os._exit(3)
"""
    site.held.put(b"")  # so that the next process for schedules gets the claim
    start(site, 1, more=more)
    until(lambda: len(site.lines("ticks")) >= 2)
    (first, _), (second, _), *_ = noted(site, "ticks")
    assert first < second


# -- the life of the worker


@slow
def test_program_that_only_one_process_can_import_ends_the_worker(site):
    worker = start(site, 1, more=SCHEDULES + "os.mkdir('only once')")
    assert worker.wait(PATIENCE) == 1
    assert site.logged("the import must not take a port or a lock") == 1


@slow
@pytest.mark.parametrize("option", ["--processes", "--threads"])
@pytest.mark.parametrize("is_rollback", [False, True])
def test_worker_replaces_its_process_after_its_installation_has_changed(
    site, tmp_path_factory, option, is_rollback
):
    versions = [unpacked(PREVIOUS.commit, tmp_path_factory), SOURCE]
    before, after = reversed(versions) if is_rollback else versions
    (installed := site.directory / "installed").symlink_to(before)
    site.environment["PYTHONPATH"] += f"{os.pathsep}{installed}"
    more = "note('sources', os.path.realpath(store.__file__))"
    worker = start(site, 1, more=more, tries=1, option=option)
    site.first.put("before")
    until(lambda: site.first.size() == 0)
    installed.unlink()
    installed.symlink_to(after)
    site.bad.put("sleep")
    until_started(site, 2)
    assert "time limit" in until(site.bad.dead_letters)[0].error
    site.first.put("after")
    until(lambda: site.first.size() == 0)
    assert site.lines("sources")[0].startswith(os.path.realpath(before))
    assert site.lines("sources")[-1].startswith(os.path.realpath(after))
    worker.terminate()
    assert worker.wait(PATIENCE) == 0


@slow
@pytest.mark.parametrize("signals", [1, 2])
def test_ctrl_c_gives_jobs_the_grace_period_and_a_second_one_ends_it(site, signals):
    worker = start(site, 2, "--grace", "1h")
    until_started(site, 2)
    hold(site)
    os.killpg(worker.pid, signal.SIGINT)
    until(lambda: site.logged("for the running jobs") and site.logged("has stopped"))
    if signals == 1:
        check_held_job_finishes_once(site)
    else:
        worker.terminate()
    assert worker.wait(PATIENCE) == 0
    assert site.logged("a stop interrupted") == signals - 1
    assert not site.logged("crashed")
    assert not any(map(is_alive, pids(site, "imports")))


@slow
def test_job_that_is_killed_at_its_limit_during_a_stop_does_not_fail_the_worker(site):
    worker = start(site, 1, "--grace", "1h")
    site.bad.put("sleep")
    until(lambda: site.lines("bad"))
    worker.terminate()
    assert worker.wait(PATIENCE) == 0


@slow
@needs_linux
@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_killed_parent_leaves_no_child_and_no_descendant(site, kill):
    worker = start(site, 2, limit=600)
    site.bad.put("lock")
    until(lambda: site.lines("cleanups"))
    kill(worker.pid, signal.SIGKILL)
    until(lambda: not any(map(is_alive, pids(site, "tree") + pids(site, "imports"))))


@slow
@needs_linux
def test_killed_keeper_leaves_no_descendant_and_disturbs_no_other_job(site):
    start(site, 2, limit=600)
    hold(site)
    site.bad.put("sleep")
    until(lambda: site.lines("cleanups"))
    [pid] = pids(site, "bad")
    keeper = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1]
    os.kill(int(keeper), signal.SIGKILL)
    until(lambda: len(site.lines("bad")) == 2)
    assert noted(site, "bad")[1][:2] == (2, 0)
    assert site.logged("has crashed: its process was killed by SIGKILL") == 1
    check_held_job_finishes_once(site)


@slow
def test_program_with_only_schedules_keeps_no_process_for_queues(site):
    only = "jobs = Jobs(jobs.store)\njobs.schedule('ticks', every=1)(lambda: note('ticks'))"
    start(site, 4, more=only)
    until(lambda: site.lines("ticks") and not is_alive(pids(site, "imports")[0]))
    assert len(site.lines("imports")) == 2


@slow
def test_forwarded_signal_that_kills_the_children_ends_the_worker(site):
    worker = start(site, 2)
    until_started(site, 2)
    worker.send_signal(signal.SIGUSR1)
    assert worker.wait(PATIENCE) == -signal.SIGUSR1


PAUSES = """
import atexit

def pause(name):
    if os.path.exists(f"pause {name}"):
        signal.signal(signal.SIGHUP, signal.SIG_DFL)  # as at the very start, and the very end
        note("paused")
        while os.path.exists(f"pause {name}"):
            time.sleep(0.01)

pause("start")
atexit.register(pause, "exit")
if not os.path.exists("no handler"):
    signal.signal(signal.SIGHUP, lambda *_: note("hangups"))
"""


def pause_a_replacement(site, count):
    """Return a worker of which one process is starting."""
    worker = start(site, count, more=PAUSES, limit=600, tries=1)
    until_started(site, count)
    site.write("pause start", "")
    site.bad.put("exit")
    until(lambda: site.lines("paused"))
    return worker


@slow
@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_handled_signal_during_the_start_of_a_process_disturbs_no_job(site, kill):
    worker = pause_a_replacement(site, 2)
    hold(site)
    kill(worker.pid, signal.SIGHUP)
    until(lambda: site.lines("hangups"))
    (site.directory / "pause start").unlink()
    site.first.put("after")
    [pid] = until(lambda: pids(site, "quick"))
    if kill is os.kill:  # the signal has waited for the handler
        until(lambda: pid in pids(site, "hangups"))
        assert pids(site, "paused") == [pid]
    check_held_job_finishes_once(site)
    worker.terminate()
    assert worker.wait(PATIENCE) == 0


@slow
def test_unhandled_signal_during_the_start_of_the_only_process_ends_the_worker(site):
    site.write("no handler", "")
    worker = pause_a_replacement(site, 1)
    os.killpg(worker.pid, signal.SIGHUP)
    (site.directory / "pause start").unlink()
    assert worker.wait(PATIENCE) == -signal.SIGHUP


@slow
def test_handled_signal_during_the_exit_of_a_process_does_not_end_the_worker(site):
    site.write("pause exit", "")
    worker = start(site, 1, "--grace", "1h", more=PAUSES)
    until_started(site, 1)
    os.kill(pids(site, "imports")[0], signal.SIGTERM)
    until(lambda: site.lines("paused"))
    os.killpg(worker.pid, signal.SIGHUP)
    (site.directory / "pause exit").unlink()
    until(lambda: site.lines("hangups"))
    worker.terminate()
    assert worker.wait(PATIENCE) == 0


@slow
def test_child_that_cannot_start_is_retried_with_a_growing_pause(site):
    start(site, 1)
    site.first.put("before")
    [pid] = until(lambda: pids(site, "quick"))
    until(lambda: site.first.size() == 0)
    site.write("broken", "")
    os.kill(pid, signal.SIGKILL)
    until(lambda: site.logged("starting another in 2.0 s"))
    (site.directory / "broken").unlink()
    site.first.put("after")
    until(lambda: len(site.lines("quick")) == 2)
    *_, failed, started = (float(line.split()[0]) for line in site.lines("imports"))
    assert started - failed > 2


@slow
def test_program_that_fails_to_import_ends_the_worker_after_one_attempt(site):
    site.write("broken", "")
    assert start(site, 4).wait(PATIENCE) == 1
    assert site.logged("ImportError: broken on purpose") == len(site.lines("imports")) == 1


@slow
@pytest.mark.parametrize("shared", [False, True])
def test_store_whose_member_runs_in_the_worker_is_refused(site, shared):
    [port] = free_ports(1)
    store = f"sync.Store('a', members=dict(a='127.0.0.1:{port}'), directory='own', shared={shared})"
    assert start(site, 2, store=store).wait(PATIENCE) == 2
    assert site.logged('create it with shared="process"') == 1


@pytest.mark.slow
def test_threads_are_refused_together_with_processes(site):
    assert start(site, 2, "--threads", "2").wait(PATIENCE) == 2
    assert site.logged("not allowed with argument --processes")


def test_keeper_recognizes_the_script_of_a_member_also_as_bytecode():
    assert MEMBER_SCRIPT in os.fsencode(BOOTSTRAP)
    assert MEMBER_SCRIPT in os.fsencode(BOOTSTRAP + "c")


@slow
def test_member_outlasts_a_slow_replacement_of_the_only_process_but_not_the_worker(site):
    [port] = free_ports(1)
    store, directory = "sync.Store.from_env(lazy=True)", site.directory / "own"
    variables = {"NAME": "a", "MEMBERS": f"a=127.0.0.1:{port}", "DIRECTORY": str(directory)}
    site.environment |= {f"CLUSTERCONSENSUS_{name}": value for name, value in variables.items()}
    site.callback(stop_member, directory)
    more = f"if os.path.exists('slow'): time.sleep({LINGER_SECONDS + 1})"
    worker = start(site, 1, store=store, more=more)
    until_started(site, 1)
    member = member_pid(directory)
    site.write("slow", "")
    os.kill(pids(site, "imports")[0], signal.SIGKILL)
    until_started(site, 2)
    assert member_pid(directory) == member
    worker.terminate()
    until(lambda: not is_alive(member))


@slow
def test_member_that_a_child_has_started_survives_the_end_of_that_child(site):
    [port] = free_ports(1)
    store, directory = "sync.Store.from_env(lazy=True)", site.directory / "own"
    variables = {"NAME": "a", "MEMBERS": f"a=127.0.0.1:{port}", "DIRECTORY": str(directory)}
    site.environment |= {f"CLUSTERCONSENSUS_{name}": value for name, value in variables.items()}
    site.callback(stop_member, directory)
    start(site, 2, store=store, more="if not os.path.exists('bad'): bad.put('loop')")
    until(lambda: site.lines("bad"))
    member = member_pid(directory)
    until(lambda: site.logged("is a dead letter") and not is_alive(pids(site, "imports")[0]))
    assert is_alive(member)
    assert member_pid(directory) == member


@slow
@needs_linux
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_worker_as_process_one_leaves_no_zombie_and_stops_at_sigterm(site):
    more = """
@jobs.queue("orphans")
def orphans(_):
    subprocess.run(["sh", "-c", "true &"])
    while not all(is_alive(int(name)) for name in os.listdir("/proc") if name.isdigit()):
        time.sleep(0.05)
    note("reaped")
"""
    prefix = ["unshare", "--pid", "--kill-child", "--mount-proc"]
    with Process([*prefix, "true"]) as probe:
        if probe.wait(PATIENCE):
            pytest.skip("needs process namespaces")
    worker = start(site, 1, more=more, prefix=prefix, tries=1)
    site.bad.put("SIGKILL")
    until(site.bad.dead)
    site.store.queue("orphans").put(b"")
    until(lambda: site.lines("reaped"))
    os.kill(int(Path(f"/proc/{worker.pid}/task/{worker.pid}/children").read_text()), signal.SIGTERM)
    assert worker.wait(PATIENCE) == 0


@slow
@pytest.mark.parametrize("option", ["--processes", "--threads"])
def test_parent_of_the_last_release_replaces_its_child_with_this_version(
    site, tmp_path_factory, option
):
    installed = site.directory / "installed"
    installed.symlink_to(unpacked(PREVIOUS.commit, tmp_path_factory))
    site.environment["PYTHONPATH"] += f":{installed}"
    more = f"""
source = os.path.realpath(__import__("clusterconsensus").__file__)

@jobs.queue("upgrade", backoff=0, ttl=600, **STOP)
def upgrade(_, entry):
    note("versions", entry.tries, int(source.startswith({str(SOURCE.resolve())!r})))
    if entry.tries == 1:
        time.sleep(1000)
"""
    worker = start(site, 1, more=more, option=option)
    site.first.put("first")
    until(lambda: site.lines("quick"))
    installed.unlink()
    installed.symlink_to(SOURCE)
    (queue := site.store.queue("upgrade")).put(b"")
    until(lambda: not queue.size())
    assert [each[:2] for each in noted(site, "versions")] == [(1, 0), (2, 1)]
    worker.terminate()
    assert worker.wait(PATIENCE) == 0
