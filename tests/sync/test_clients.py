"""The lifecycle of blocking clients: first use, fork, gevent, close and exit."""

import gc
import subprocess
import sys
from pathlib import Path

import pytest

from clusterconsensus import ParticipantClosedError, sync
from tests.patience import PATIENCE
from tests.sync.helpers import Background, served, until

PROGRAMS = Path(__file__).with_name("client_programs.py")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["forks", "greenlets", "patches_after_import", "exits"])
def test_program_exits_silently_and_leaves_no_lock(tmp_path, name):
    with served(tmp_path) as (store, address):
        by_name = address.replace("127.0.0.1", "localhost")  # the lookup needs another thread
        done = subprocess.run(
            [sys.executable, "-W", "ignore::DeprecationWarning", PROGRAMS, name, by_name],
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=False,
        )
        errors = [line for line in done.stderr.splitlines() if "skipped the tick" not in line]
        assert (done.returncode, errors) == (0, []), done.stderr
        assert store.lock("job").contenders() == []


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


def test_dropped_client_is_closed(tmp_path):
    with served(tmp_path) as (_, address):
        client = sync.StoreClient([address], loop_thread=sync.LoopThread())
        client.put("key", "value")
        bridge = client._bridge.current()
        del client
        gc.collect()
        until(bridge.loop_thread._loop.is_closed)
        assert bridge.is_closed
