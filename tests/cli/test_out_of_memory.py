"""A process that runs nothing but a member exits when it has run out of memory."""

import resource
import signal
import sys
from contextlib import closing

import pytest

from tests.harness.ports import Ports
from tests.harness.processes import Process
from tests.support.patience import PATIENCE

PROGRAM = """
import asyncio, os, re, resource, signal, sys, threading
from clusterconsensus.cli import main
from clusterconsensus.cli.commands import serve
from clusterconsensus.runtime import memory_guard

def fail(kind):
    raise kind

def in_callback(kind=MemoryError):
    asyncio.get_running_loop().call_soon(fail, kind)

def in_thread(kind=MemoryError):
    thread = threading.Thread(target=fail, args=[kind])
    thread.start()
    thread.join()

def while_blocked():
    with open("/proc/self/status") as file:
        used = 1024 * int(re.search(r"VmData:\\s*(\\d+)", file.read())[1])
    resource.setrlimit(resource.RLIMIT_DATA, (used, used))
    threading.Event().wait()

def other_errors():
    in_callback(KeyError)
    in_thread(IndexError)
    threading.Thread.start = lambda _: fail(RuntimeError("can't start new thread"))
    os.kill(os.getpid(), signal.SIGTERM)

memory_guard.CHECK_SECONDS = 0.05
serve.notify_service_manager = lambda text: "READY" in text and globals()[sys.argv[1]]()
sys.exit(main(sys.argv[2:]))
"""

GUARDED = """
import asyncio, ctypes, itertools, resource, signal, sys, time
from contextlib import closing
from clusterconsensus.runtime import memory_guard

def set_limit(kind, size=2**40):
    hard = resource.getrlimit(kind)[1]
    resource.setrlimit(kind, (size if hard == resource.RLIM_INFINITY else hard, hard))

def until_checked():
    signal.setitimer(signal.ITIMER_PROF, 0)
    while not signal.getitimer(signal.ITIMER_PROF)[0]:
        time.sleep(0.01)

def work(step=lambda: None):
    end = time.process_time() + 2 * memory_guard.STUCK_CPU_SECONDS
    while time.process_time() < end:
        step()

def stuck(kind):
    set_limit(getattr(resource, kind))
    until_checked()
    any(itertools.repeat(False))  # like CPython's retries, this never releases the GIL

def healthy():
    set_limit(resource.RLIMIT_DATA)
    until_checked()
    ctypes.PyDLL(None).usleep(int(2e6 * memory_guard.STUCK_CPU_SECONDS))  # frozen, with the GIL
    set_limit(resource.RLIMIT_DATA, resource.RLIM_INFINITY)
    until_checked()
    work()

def starved():
    set_limit(resource.RLIMIT_DATA)
    until_checked()
    memory_guard.CHECK_SECONDS = 1000
    work(lambda: loop.run_until_complete(asyncio.sleep(0)))

def unlimited():
    signal.setitimer(signal.ITIMER_PROF, 1000)  # a profiler's
    work()

memory_guard.CHECK_SECONDS, memory_guard.STUCK_CPU_SECONDS = 0.01, float(sys.argv[1])
with closing(asyncio.new_event_loop()) as loop, memory_guard.memory_guard(loop):
    globals()[sys.argv[2]](*sys.argv[3:])
print(signal.getitimer(signal.ITIMER_PROF)[0])
"""

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs the data limit of Linux")


def serve(tmp_path, fault):
    with closing(Ports()) as ports:
        options = ["--name=a", f"--members=a={ports.take()}", f"--client={ports.take()}"]
        command = [sys.executable, "-c", PROGRAM, fault, "serve", *options]
        with Process([*command, "--directory", tmp_path / "a"], tmp_path / "log") as process:
            return process.wait(PATIENCE), process.logged(100_000)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [
        pytest.param("in_callback", marks=pytest.mark.slow),
        pytest.param("in_thread", marks=pytest.mark.slow),
        pytest.param("while_blocked", marks=on_linux),
    ],
)
def test_serve_exits_with_the_reason(tmp_path, fault):
    status, log = serve(tmp_path, fault)
    assert status == 1
    assert "the member ran out of memory" in log


@pytest.mark.slow
def test_other_errors_are_logged_and_a_stop_needs_no_new_thread(tmp_path):
    _, log = serve(tmp_path, "other_errors")
    assert "KeyError" in log
    assert "IndexError" in log
    assert "out of memory" not in log
    assert "timed out" not in log


ARENAS = """
import asyncio, resource, threading
from contextlib import closing
from pathlib import Path
from clusterconsensus.runtime.memory_guard import memory_guard

def reserved_mib():
    return int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize() >> 20

resource.setrlimit(resource.RLIMIT_AS, (2**32, 2**32))
threading.stack_size(2**20)
before, barrier = reserved_mib(), threading.Barrier(5)
with closing(asyncio.new_event_loop()) as loop, memory_guard(loop):
    for _ in range(4):
        threading.Thread(target=lambda: (bytearray(10_000), barrier.wait())).start()
    barrier.wait()
    print(reserved_mib() - before)
"""


@pytest.mark.slow
@on_linux
def test_threads_reserve_no_arenas_under_an_address_limit(tmp_path, monkeypatch):
    monkeypatch.delenv("MALLOC_ARENA_MAX", raising=False)
    with Process([sys.executable, "-c", ARENAS], tmp_path / "log") as process:
        assert process.wait(PATIENCE) == 0
        assert int(process.logged(100_000)) < 64


def guarded(tmp_path, cpu_seconds, *arguments):
    command = [sys.executable, "-c", GUARDED, str(cpu_seconds), *arguments]
    with Process(command, tmp_path / "log") as process:
        return process.wait(PATIENCE), process.logged(100_000)


@pytest.mark.slow
@on_linux
@pytest.mark.parametrize("limit", ["RLIMIT_DATA", "RLIMIT_AS"])
def test_kernel_ends_a_limited_process_whose_interpreter_is_stuck(tmp_path, limit):
    status, log = guarded(tmp_path, 0.2, "stuck", limit)
    assert status == -signal.SIGPROF, log


@on_linux
@pytest.mark.slow
@pytest.mark.parametrize("program", ["healthy", "starved"])
def test_frozen_or_busy_process_lives_and_keeps_no_timer(tmp_path, program):
    status, log = guarded(tmp_path, 1.0, program)
    assert (status, log.strip()) == (0, "0.0")


@pytest.mark.slow
@on_linux
def test_guard_leaves_the_timer_alone_without_a_limit(tmp_path):
    kinds = resource.RLIMIT_DATA, resource.RLIMIT_AS
    if any(resource.getrlimit(kind)[0] != resource.RLIM_INFINITY for kind in kinds):
        pytest.skip("the tests run under a memory limit")
    status, log = guarded(tmp_path, 0.1, "unlimited")
    assert status == 0, log
    assert float(log) > 900
