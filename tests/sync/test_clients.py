"""The lifecycle of blocking clients: first use, fork, gevent, close and exit."""

import gc
import os
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from clusterconsensus import ParticipantClosedError, sync
from clusterconsensus.sync.wrapper import bridge_of
from tests.harness.commands import run_process
from tests.harness.ports import Ports
from tests.support.patience import PATIENCE
from tests.sync.helpers import Background, served, until
from tests.transport.certificates import names_of, write

PROGRAMS = Path(__file__).with_name("client_programs.py")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["forks", "greenlets", "patches_after_import", "exits"])
def test_program_exits_silently_and_leaves_no_lock(tmp_path, name):
    with served(tmp_path) as (store, address):
        by_name = address.replace("127.0.0.1", "localhost")  # the lookup needs another thread
        done = run_process(
            [sys.executable, "-W", "ignore::DeprecationWarning", PROGRAMS, name, by_name],
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        errors = [line for line in done.stderr.splitlines() if "skipped the tick" not in line]
        assert (done.returncode, errors) == (0, []), done.stderr
        assert store.lock("job").contenders() == []


@pytest.mark.slow
def test_client_connects_on_first_use_and_stays_closed_until_started(tmp_path):
    with served(tmp_path) as (_, address):
        thread = sync.LoopThread()
        client = sync.StoreClient([address], loop_thread=thread)
        counter = client.counter("hits")
        assert thread._running is None
        callers = [Background(counter.add) for _ in range(20)]
        assert {caller.outcome() for caller in callers} == set(range(1, 21))
        client.close()
        assert thread._loop.is_closed()
        for call in (counter.add, client.lock("job").acquire, client.watch):
            with pytest.raises(ParticipantClosedError, match="closed"):
                call()
        with client:
            assert counter.add() == 21


@pytest.mark.parametrize("patched", ["select", "socket", "time"])
def test_call_starts_in_the_loop_if_gevent_has_patched_io_but_not_threads(
    tmp_path, monkeypatch, patched
):
    async def current_thread():
        return threading.current_thread()

    with served(tmp_path) as (_, address), sync.StoreClient([address]) as client:
        monkey = SimpleNamespace(is_module_patched=lambda name: name == patched)
        monkeypatch.setitem(sys.modules, "gevent.monkey", monkey)
        thread = bridge_of(client).request(current_thread)
        assert (thread is threading.current_thread()) == (patched == "time")


def test_dropped_client_is_closed(tmp_path):
    with served(tmp_path) as (_, address):
        client = sync.StoreClient([address], loop_thread=sync.LoopThread())
        client.put("key", "value")
        bridge = client._bridge.current()
        del client
        gc.collect()
        until(bridge.loop_thread._loop.is_closed)
        assert bridge.is_closed


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lookup", "shared_store"])
def test_exit_does_not_crash_while_a_thread_starts(tmp_path, name):
    program = PROGRAMS.with_name("early_exits.py")
    with Ports() as ports:
        done = run_process(
            [sys.executable, program, name, ports.take(), tmp_path],
            env={**os.environ, "MALLOC_PERTURB_": "165"},  # glibc then overwrites freed memory
            capture_output=True,
            timeout=3 * PATIENCE,
        )
    assert done.returncode == 0, done.stderr


PRELOADED = """
import os, sys
from clusterconsensus.sync import StoreClient
from clusterconsensus.transport.tls import Tls

address, certificate, key, authority, early_calls = sys.argv[1:]
store = StoreClient([address], tls=Tls(certificate=certificate, key=key, authority=authority))
for _ in range(int(early_calls)):
    store.counter("hits").add()
if os.fork():
    sys.exit(os.wait()[1] != 0)
from gevent import monkey
monkey.patch_all()
store.counter("hits").add()
"""


@pytest.mark.slow
@pytest.mark.parametrize("early_calls", [0, 1])
def test_tls_client_works_in_a_worker_that_gevent_patches_after_the_fork(tmp_path, early_calls):
    permissions = [f"{each}.client.clusterconsensus.internal" for each in ("submit", "read")]
    tls = write(tmp_path / "tls", [*names_of("a"), *permissions])
    with served(tmp_path, tls=tls) as (store, address):
        arguments = address, tls.certificate, tls.key, tls.authority, str(early_calls)
        run_process([sys.executable, "-c", PRELOADED, *arguments], timeout=PATIENCE, check=True)
        assert store.counter("hits").value() == early_calls + 1
