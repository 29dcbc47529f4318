"""``clusterconsensus worker`` and the exit of a program, with real processes."""

import collections
import functools
import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusterconsensus.cli import main
from clusterconsensus.cli.commands.worker import _load
from tests.jobs.processes import Site
from tests.support.patience import BUSY, PATIENCE
from tests.support.searches import how_many
from tests.sync.helpers import served, until

PROGRAM = """
import asyncio, multiprocessing, os, time
from clusterconsensus import store, sync
from clusterconsensus.jobs import Jobs

jobs = Jobs({store})

def note(path, *words):
    with open(path, "a") as file:
        file.write(" ".join(map(str, words)) + "\\n")

@jobs.queue("numbers", ttl={ttl}, max_tries=100)
{kind}def count(number: int, entry):
    note("began", number, os.getpid())
    {sleep}(0.01)
    while os.path.exists("hold") and not os.path.exists(f"release-{{os.getpid()}}"):
        {sleep}(0.005)
    note("done", number, entry.tries)

@jobs.queue("child")
def terminate_child(_):
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[1000])
    child.start()
    child.terminate()
    child.join()
    note("done", child.exitcode)
"""


@pytest.fixture
def site(tmp_path):
    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        site.store, site.address = store, address
        site.numbers = store.queue("numbers", int)
        yield site


def install(site, is_async=False, ttl=60):
    store = f"{'store' if is_async else 'sync'}.StoreClient([{site.address!r}])"
    kind, sleep = ("async ", "await asyncio.sleep") if is_async else ("", "time.sleep")
    site.write("shop.py", PROGRAM.format(store=store, kind=kind, sleep=sleep, ttl=ttl))


def holding(site, process):
    """Put two entries, and wait until the job of the first is held up in a process."""
    site.write("hold", "")
    site.numbers.put(0)
    site.numbers.put(1)
    until(lambda: site.lines("began"))
    return process


def next_try(site):
    with site.numbers.take(timeout=PATIENCE) as entry:
        return entry.value, entry.tries


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.parametrize("is_async", [False, True])
def test_second_signal_interrupts_the_job_without_using_a_try(site, is_async):
    install(site, is_async)
    worker = holding(site, site.worker("shop", "--grace", "1h"))
    worker.terminate()
    until(lambda: site.logged("waiting up to 3600 s"))
    worker.send_signal(signal.SIGINT)
    assert worker.wait(PATIENCE) == 0
    site.store.delete_range("queue/numbers/claims/")  # as the expiry of a thread's claim does
    assert (site.lines("done"), next_try(site)) == ([], (0, 1))


@pytest.mark.slow
def test_exit_of_a_program_waits_for_its_job(site):
    install(site)
    script = """
import logging, os, time, shop
logging.basicConfig(level=logging.INFO)
shop.jobs.start()
while not os.path.exists("began"):
    time.sleep(0.005)
"""
    program = holding(site, site.python("-c", script))
    until(lambda: site.logged("waiting up to 20 s"))
    site.write(f"release-{program.pid}", "")
    assert program.wait(PATIENCE) == 0
    assert (site.lines("done"), next_try(site)) == (["0 1"], (1, 1))


@pytest.mark.slow
def test_worker_outlives_the_termination_of_a_child_and_exits_despite_a_hanging_thread(site):
    install(site)
    site.store.queue("child").put("")
    worker = site.worker("shop:jobs", "--grace", "10ms")
    until(lambda: site.lines("done") == [str(-signal.SIGTERM)])
    holding(site, worker).terminate()
    assert worker.wait(PATIENCE) == 0
    assert site.numbers.size() == 2


@pytest.mark.parametrize(
    ("source", "target", "status", "message"),
    [
        ("", "shop/jobs.py", 2, "write it like shop.jobs"),
        ("", "absent.jobs", 2, "module 'absent.jobs' was not found"),
        ("", "program", 2, "has no Jobs object"),
        ("a = Jobs(store)", "program:b", 2, "program has no Jobs object named 'b'"),
        ("def make(): ...", "program:make", 2, "call a factory as 'program:make()'"),
        ("a = b = Jobs(store)", "program", 2, "import the modules that register them"),
        ("a, b = Jobs(store), Jobs(store)", "program", 2, "select program:a or program:b"),
        ("", "program:make()", 2, "'make()' is not a factory of program"),
        ("def make(name): pass", "program:make('a')", 2, "without arguments"),
        ("def make(): pass", "program:make()", 2, "create one in app.extensions"),
        ("a, b = Jobs(store), Jobs(store); make = list", "program:make()", 2, "that returns one"),
        ("def make(): raise KeyError", "program:make()", 1, "in make"),
        ("import rich.absent", "program", 1, 'program.py", line 4'),
    ],
)
def test_wrong_module_is_explained(source, target, status, message, tmp_path, monkeypatch, capsys):
    (tmp_path / "program.py").write_text(
        "from clusterconsensus.jobs import Jobs\nfrom clusterconsensus.sync import StoreClient\n"
        f"store = StoreClient('127.0.0.1:1')\n{source}\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    try:
        assert main(["worker", target]) == status
    finally:
        sys.modules.pop("program", None)
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    "source",
    [
        "app = Application()",
        "def app(environ, start_response): ...",
        "app = Application(); app.extensions = {'jobs': jobs}; del jobs",
    ],
)
def test_name_of_a_web_application_selects_its_jobs(source, tmp_path, monkeypatch):
    application = "class Application:\n    def __call__(self, *arguments): ...\n"
    program = PROGRAM.format(store="sync.StoreClient('127.0.0.1:1')", kind="", sleep="", ttl=60)
    (tmp_path / "program.py").write_text(program + application + source)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    try:
        assert "queue 'numbers'" in _load("program:app").internals.registrations
    finally:
        sys.modules.pop("program", None)


def test_max_jobs_without_processes_is_refused(capsys):
    assert main(["worker", "shop", "--max-jobs", "5"]) == 2
    assert "needs --processes" in capsys.readouterr().err


def under_gevent(site, is_async, option, arguments=""):
    install(site, is_async)
    patch = f"from gevent import monkey\nmonkey.patch_all({arguments})\n"
    site.write("patched.py", patch + "from shop import jobs")
    return site.worker("patched", option, "1")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_async", "option"), [(False, "--threads"), (False, "--processes"), (True, "--processes")]
)
def test_gevent_is_refused_where_it_cannot_work(site, is_async, option):
    assert under_gevent(site, is_async, option).wait(PATIENCE) == 2
    assert site.logged("patch_all(thread=False, queue=False)") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [(True, "--threads"), (False, "--processes", "thread=False, queue=False")]
)
def test_worker_runs_and_stops_where_gevent_can_work(site, case):
    site.numbers.put(0)
    worker = under_gevent(site, *case)
    until(lambda: site.numbers.size() == 0)
    worker.terminate()
    assert worker.wait(PATIENCE) == 0


@pytest.mark.slow
def test_sighup_ends_a_worker_without_a_grace_period(site):
    install(site)
    default = "import signal\nsignal.signal(signal.SIGHUP, signal.SIG_DFL)\n"  # also under nohup
    site.write("plain.py", default + "from shop import jobs")
    worker = holding(site, site.worker("plain", "--grace", "1h"))
    worker.send_signal(signal.SIGHUP)
    assert (worker.wait(PATIENCE), site.numbers.size()) == (-signal.SIGHUP, 2)


def restart_under_load(site, signal_number, restarts, count):
    """Restart two workers in turn while they have jobs; return each job's number and its try."""

    def is_busy(worker):
        began = [line.split() for line in site.lines("began")]
        done = {line.split()[0] for line in site.lines("done")}
        return any(pid == str(worker.pid) and number not in done for number, pid in began)

    start, batch = functools.partial(site.worker, "shop", "--threads", "4"), count // restarts
    workers = collections.deque(start() for _ in range(min(2, restarts)))
    for restart in range(restarts):
        site.write("hold", "")  # so that one worker cannot do the whole batch
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(site.numbers.put, range(restart * batch, (restart + 1) * batch)))
        worker, drains = workers.popleft(), site.logged("waiting up to")
        until(functools.partial(is_busy, worker))
        if restart % 2:  # the signal arrives among claims and acknowledgements
            (site.directory / "hold").unlink()
        worker.send_signal(signal_number)
        if signal_number == signal.SIGTERM and not restart % 2:  # it arrives during jobs
            until(lambda drains=drains: site.logged("waiting up to") > drains)
        (site.directory / "hold").unlink(missing_ok=True)
        assert worker.wait(PATIENCE) == (0 if signal_number == signal.SIGTERM else -signal_number)
        workers.append(start())
    until(lambda: not site.numbers.size())
    assert not site.numbers.dead()
    return [tuple(map(int, line.split())) for line in site.lines("done")]


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.timeout(300 * BUSY)
def test_clean_restarts_under_load_run_each_job_exactly_once(site):
    install(site)
    count = how_many(20, 2000)
    done = restart_under_load(site, signal.SIGTERM, how_many(1, 20), count)
    assert sorted(done) == [(number, 1) for number in range(count)]
    assert len(site.lines("began")) == count


@pytest.mark.slow
@pytest.mark.search
@pytest.mark.timeout(300 * BUSY)
def test_kills_under_load_lose_no_job(site):
    install(site, is_async=True, ttl=2)
    done = restart_under_load(site, signal.SIGKILL, 5, 2000)
    assert {number for number, _ in done} == set(range(2000))
    assert any(tries > 1 for _, tries in done)
