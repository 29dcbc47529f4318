"""A worker command whose jobs stop at their limits: its parent process, and its replacement."""

import os
import signal
import sys
from pathlib import Path

import pytest

from clusterconsensus.jobs.worker.threads_parent import BEAT_SECONDS, BLOCKED_SECONDS
from clusterconsensus.store.model.layout import CONSUMER_LOST
from tests.harness.members import member_pid, stop_member
from tests.harness.processes import Process, is_alive, read_text
from tests.jobs.processes import Site
from tests.support.patience import BUSY, PATIENCE
from tests.sync.helpers import served, until

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc or prctl")

PROGRAM = r"""
import asyncio, ctypes, os, re, subprocess, threading, time
from pathlib import Path
from clusterconsensus import store, sync
from clusterconsensus.jobs import Jobs

jobs = Jobs({store})
STOP = dict(time_limit={limit}, stop_at_limit={stops})

def note(path, *words):
    with open(path, "a") as file:
        file.write(" ".join(map(str, [*words, os.getpid()])) + "\n")

def is_noted_here(path):
    return os.path.exists(path) and f" {{os.getpid()}}\n" in Path(path).read_text()

def misbehave(how):
    while " beside " in how and not is_noted_here(how.partition(" beside ")[2]):
        time.sleep(0.002)
    for _ in range(120 if "threads" in how else 0):
        threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
    if "command" in how:
        command = subprocess.Popen(["sh", "-c", "sleep 1000 & echo $! >> commands; wait"])
    if how == "command":
        command.wait()
    elif how == "sleep":
        time.sleep(1000)
    elif how == "late":
        subprocess.run(["sh", "-c", "until [ -e respond ]; do sleep 0.05; done"])
    elif "regex" in how:
        re.fullmatch(r"(\w+\s?)+", "a" * 60 + "!")
    elif how == "crash":
        os.kill(os.getpid(), 9)
    elif how == "exit":
        os._exit(7)

@jobs.queue("bad", max_tries=2, backoff=0, ttl={ttl}, **STOP)
{kind}def bad(how: str, entry):
    note("bad", entry.tries)
    {stubborn}
    misbehave(how)

@jobs.queue("held", max_tries=1, ttl={ttl})
def held(_, entry):
    note("held", entry.tries)
    while not os.path.exists("release"):
        time.sleep(0.01)
    note("done", entry.tries)

@jobs.schedule("tick", every=1, time_limit={tick_limit}, stop_at_limit={stops})
def tick(tick):
    if os.path.exists("long-once"):
        note("began", tick.token, int(tick.time.timestamp()))
        while not os.path.exists("release"):
            time.sleep(0.01)
        os.remove("long-once")
        note("finished", tick.token, int(tick.time.timestamp()))
    if os.path.exists("hang-once"):
        os.remove("hang-once")
        misbehave("sleep")
    if os.path.exists("block-once"):
        os.remove("block-once")
        ctypes.PyDLL(None).sleep(7)  # holds the interpreter lock for most of the tick's ttl
        note("unblocked")
    note("ticks")
"""

UNSTARTED = """
import msgspec

class Unstarted(msgspec.Struct):
    def __post_init__(self):  # runs after the claim, and before the job
        if not os.path.exists("claimed"):
            note("claimed", 1)
            time.sleep(1000)

@jobs.queue("unstarted", Unstarted, max_tries={max_tries}, ttl={ttl})
def unstarted(_, entry):
    note("unstarted", entry.tries)
"""

UNSTARTED_TICK = """
import contextlib, sys, types

def isolation_scope():  # Sentry's hook runs after the claim, and before the job
    if is_noted_here("bad") and not os.path.exists("claimed"):
        note("long-once")  # the next tick that runs notes its time
        note("claimed", int(time.time()))
        time.sleep(1000)
    return contextlib.nullcontext()

sys.modules["sentry_sdk"] = types.SimpleNamespace(isolation_scope=isolation_scope)
"""

BESIDE_LIMIT = 3.0 * BUSY
"""The limit of a job that waits for another job's start before it blocks the process."""

WEB_SERVER = """
import time
from clusterconsensus.sync import Store
store = Store.from_env()
time.sleep(1000)
"""

STUBBORN = """while how == "stubborn":
        try:
            await asyncio.sleep(1000)
        except asyncio.CancelledError:
            pass"""


@pytest.fixture
def site(tmp_path):
    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        site.store, site.address = store, address
        site.bad, site.held = store.queue("bad", str), store.queue("held")
        yield site


def start(
    site,
    *arguments,
    is_async=False,
    limit=1.0,
    ttl=600,
    stops=True,
    store=None,
    tick_limit=None,
    more_jobs="",
):
    store = store or f"{'store' if is_async else 'sync'}.StoreClient([{site.address!r}])"
    kind, stubborn = ("async ", STUBBORN) if is_async else ("", "")
    values = {"limit": limit, "ttl": ttl, "stops": stops, "kind": kind, "stubborn": stubborn}
    program = PROGRAM.format(store=store, tick_limit=tick_limit or limit, **values)
    site.write("shop.py", program + more_jobs)
    command = [sys.executable, "-m", "clusterconsensus", "worker", "shop", *arguments]
    options = {"cwd": site.directory, "env": site.environment, "is_group": True}
    return site.enter_context(Process(command, site.directory / "log", **options))


def noted(site, path):
    """Return the numbers of each line: the try, and the process id."""
    return [tuple(map(int, line.split())) for line in site.lines(path)]


def holding(site):
    """Wait until a healthy job runs, and return its process."""
    site.held.put("")
    until(lambda: noted(site, "held"))
    return noted(site, "held")[0][1]


def is_gone(pid):
    return not is_alive(pid)


def waits_of(pid):
    status = read_text(Path(f"/proc/{pid}/status"))
    return int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])


def check_two_failed_tries(site):
    until(site.bad.dead, seconds=2 * PATIENCE)
    [(first, one), (second, other)] = noted(site, "bad")
    assert (first, second, one != other) == (1, 2, True)
    assert "exceeded its time limit" in site.bad.dead_letters()[0].error


@pytest.mark.slow
def test_thread_that_stays_is_logged_and_replaced_after_the_other_jobs(site):
    worker = start(site, "--grace", "1h")
    child = holding(site)
    site.bad.put("sleep")
    until(lambda: site.logged("time.sleep(1000)"))
    assert site.logged("hangs after its time limit; replacing the worker")
    assert site.store.range("queue/bad/claims/").kvs[0].lease
    site.write("release", "")
    check_two_failed_tries(site)
    assert noted(site, "done") == [(1, child)]
    worker.terminate()
    assert worker.wait(PATIENCE) == 0  # also if the successor is still starting


@pytest.mark.slow
def test_replacement_is_called_off_when_the_hang_ends(site):
    start(site, "--grace", "1h", limit=0.2)
    child = holding(site)
    site.bad.put("late")
    until(lambda: site.logged("hangs after") and not site.store.range(".consumers/").kvs)
    site.write("respond", "")
    site.bad.put("")
    until(lambda: len(noted(site, "bad")) >= 3)  # the retry and the new entry
    site.write("release", "")
    site.held.put("")
    until(lambda: len(noted(site, "done")) == 2)
    assert {pid for _, pid in noted(site, "bad") + noted(site, "held")} == {child}
    assert noted(site, "done") == [(1, child)] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "limit"),
    [
        ("sleep", 0.2),
        pytest.param("regex beside began", BESIDE_LIMIT, marks=[needs_linux, pytest.mark.slow]),
    ],
    ids=["sleep", "regex"],
)
def test_healthy_tick_is_repeated_by_the_successor(site, how, limit):
    site.write("long-once", "")
    start(site, "--grace", "0s", limit=limit, tick_limit=3600)
    until(lambda: noted(site, "began"))
    site.bad.put(how)
    until(lambda: len(noted(site, "began")) == 2)
    site.write("release", "")
    until(lambda: noted(site, "finished") and noted(site, "ticks"))
    first, second = noted(site, "began")[:2]
    assert first[:2] == second[:2] == noted(site, "finished")[0][:2]
    assert is_gone(first[2])


@pytest.mark.slow
def test_job_that_outlasts_the_grace_period_of_a_replacement_keeps_its_only_try(site):
    start(site, "--grace", "0s", ttl=4 * BUSY)
    holding(site)
    site.bad.put("sleep")
    check_two_failed_tries(site)
    site.write("release", "")
    until(lambda: noted(site, "done"))
    assert (noted(site, "done")[0][0], site.held.dead()) == (1, [])


@pytest.mark.slow
@needs_linux
def test_regular_expression_uses_its_own_tries_and_none_of_its_neighbour(site):
    worker = start(site, limit=BESIDE_LIMIT)
    holding(site)
    site.bad.put("regex beside held")
    check_two_failed_tries(site)
    site.write("release", "")
    until(lambda: noted(site, "done"))
    assert [tries for tries, _ in noted(site, "held")] == [1, 1, 1]
    assert site.logged("has blocked the worker") == site.logged(" in misbehave") == 2
    worker.terminate()
    assert worker.wait(PATIENCE) == 0


@pytest.mark.slow
@needs_linux
@pytest.mark.parametrize("max_tries", [1, 2])
def test_block_between_the_claim_of_an_entry_and_its_start_counts_as_a_crash(site, max_tries):
    queue = site.store.queue("unstarted")
    ttl = round(4 * BESIDE_LIMIT)  # the claim outlasts the replacement
    start(site, limit=BESIDE_LIMIT, more_jobs=UNSTARTED.format(max_tries=max_tries, ttl=ttl))
    site.bad.put("regex beside claimed")
    until(lambda: noted(site, "bad"))
    queue.put("{}")
    until(lambda: site.logged("has blocked the worker") and not queue.size())
    if max_tries == 1:
        [letter] = queue.dead_letters()
        assert (letter.error, noted(site, "unstarted")) == (CONSUMER_LOST, [])
    else:
        assert ([tries for tries, _ in noted(site, "unstarted")], queue.dead()) == ([2], [])


@pytest.mark.slow
@needs_linux
def test_tick_is_not_repeated_after_a_block_between_its_claim_and_its_start(site):
    start(site, limit=BESIDE_LIMIT, tick_limit=3600, more_jobs=UNSTARTED_TICK)
    site.bad.put("regex beside claimed")
    until(lambda: noted(site, "began"))
    [(claimed_at, blocked)] = noted(site, "claimed")
    _, due_at, successor = noted(site, "began")[0]
    assert (site.logged("has blocked the worker"), successor != blocked) == (1, True)
    assert due_at > claimed_at


@pytest.mark.slow
@needs_linux
@pytest.mark.parametrize("how", ["command", "command and regex"])
def test_commands_of_a_replaced_worker_end_before_the_retry(site, how):
    start(site)
    site.bad.put(how)
    until(lambda: len(noted(site, "commands")) == 2)
    assert is_gone(noted(site, "commands")[0][0])


@pytest.mark.slow
@needs_linux
def test_worker_that_is_paused_within_the_limit_is_not_killed(site):
    worker = start(site, limit=3600, ttl=2)
    site.bad.put("sleep")
    until(lambda: noted(site, "bad"))
    os.kill(child := noted(site, "bad")[0][1], signal.SIGSTOP)
    before = waits_of(worker.pid)
    until(lambda: waits_of(worker.pid) > before + 2 * BLOCKED_SECONDS / BEAT_SECONDS)
    assert (is_gone(child), site.logged("has blocked the worker")) == (False, 0)


@pytest.mark.slow
@needs_linux
def test_log_shows_the_regular_expression_among_many_newer_threads(site):
    start(site)
    site.bad.put("threads and regex")
    until(lambda: site.logged(" in misbehave"))


@pytest.mark.slow
def test_blocked_worker_is_replaced_before_its_claim_expires_despite_a_long_limit(site):
    start(site, limit=3600, ttl=10)
    site.bad.put("regex")
    until(lambda: len(noted(site, "bad")) == 2)
    assert is_gone(noted(site, "bad")[0][1])
    assert site.logged("has blocked the worker for 5 s")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stubborn", "sleep"])
def test_async_job_that_ignores_its_cancellation_or_blocks_its_loop_is_replaced(site, how):
    start(site, is_async=True)
    site.bad.put(how)
    check_two_failed_tries(site)


@pytest.mark.slow
def test_tick_that_hangs_fails_and_the_successor_runs_the_next(site):
    start(site)
    until(lambda: noted(site, "ticks"))
    site.write("hang-once", "")
    until(lambda: len(set(noted(site, "ticks"))) == 2)
    assert site.logged("TimeoutError: the job exceeded its time limit")
    assert not site.logged("a stop interrupted")


@pytest.mark.slow
def test_tick_may_block_for_more_than_half_its_short_ttl(site):
    site.write("block-once", "")
    start(site, limit=3600)
    until(lambda: noted(site, "ticks"))
    assert noted(site, "unblocked") == noted(site, "ticks")[:1]


@pytest.mark.slow
def test_shared_member_outlives_a_replacement(site):
    site.environment["CLUSTERCONSENSUS_DIRECTORY"] = str(data := site.directory / "shared")
    site.callback(stop_member, data)
    site.python("-c", WEB_SERVER)
    start(site, store="sync.Store.from_env()")
    until(lambda: noted(site, "ticks"))
    member = member_pid(data)
    site.write("hang-once", "")
    until(lambda: len(set(noted(site, "ticks"))) == 2)
    assert member_pid(data) == member


@pytest.mark.slow
def test_worker_without_the_option_has_no_parent(site):
    worker = start(site, stops=False)
    assert holding(site) == worker.pid


@pytest.mark.slow
@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_one_signal_lets_the_job_finish_also_if_both_processes_get_it(site, send):
    worker = start(site, "--grace", "1h")
    holding(site)
    send(worker.pid, signal.SIGINT)
    until(lambda: site.logged("waiting up to 3600 s") and not site.store.range(".consumers/").kvs)
    site.write("release", "")
    assert (worker.wait(PATIENCE), len(noted(site, "done")), site.held.size()) == (0, 1, 0)
    assert not site.logged("a stop interrupted")


@pytest.mark.slow
@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_second_signal_ends_the_grace_period(site, send):
    worker = start(site, "--grace", "1h")
    holding(site)
    send(worker.pid, signal.SIGTERM)
    until(lambda: site.logged("waiting up to 3600 s"))
    send(worker.pid, signal.SIGTERM)
    assert (worker.wait(PATIENCE), noted(site, "done")) == (0, [])


@pytest.mark.slow
@pytest.mark.parametrize(("how", "status"), [("sleep", 0), ("regex", 1)])
def test_stopped_worker_whose_job_hangs_exits_without_a_successor(site, how, status):
    worker = start(site, "--grace", "1h")
    site.bad.put(how)
    until(lambda: noted(site, "bad"))
    worker.terminate()
    assert (worker.wait(PATIENCE), site.logged("running queue 'bad'")) == (status, 1)


@pytest.mark.slow
@pytest.mark.parametrize("number", [pytest.param(signal.SIGKILL, marks=needs_linux), signal.SIGHUP])
def test_fatal_signal_to_the_command_ends_even_a_blocked_worker(site, number):
    worker = start(site, limit=3600)
    site.bad.put("regex")
    until(lambda: noted(site, "bad"))
    worker.send_signal(number)
    assert worker.wait(PATIENCE) == -number
    until(lambda: is_gone(noted(site, "bad")[0][1]))


@pytest.mark.slow
@pytest.mark.parametrize(("how", "status"), [("crash", -9), ("exit", 7)])
def test_command_ends_as_its_worker_does(site, how, status):
    site.bad.put(how)
    assert start(site).wait(PATIENCE) == status
