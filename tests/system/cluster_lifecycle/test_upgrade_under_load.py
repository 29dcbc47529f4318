"""A store goes through a rolling upgrade while clients and workers of both releases use it."""

import contextlib
import subprocess
import sys

import pytest

from clusterconsensus import sync
from clusterconsensus.feature_levels import FEATURE_LEVEL
from tests.harness.processes import ROOT, Process, read_text
from tests.harness.waiting import until
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.children import SOURCE, with_source
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked
from tests.system.cluster_lifecycle.served import Served


@pytest.mark.slow
def test_clients_and_workers_see_no_error(tmp_path, tmp_path_factory):
    sources = {"old": unpacked(PREVIOUS.commit, tmp_path_factory), "new": SOURCE}
    served = Served(tmp_path, "abc")

    def start(age):
        command = [sys.executable, "-m", "tests.system.cluster_lifecycle.working_client", age]
        variables = served.environment | {"PYTHONPATH": with_source(sources[age])["PYTHONPATH"]}
        with (tmp_path / age).open("w") as output:
            return Process(command, stdin=subprocess.PIPE, stdout=output, cwd=ROOT, env=variables)

    def rounds(age):
        return len(read_text(tmp_path / age).split())

    def progress():
        before = {age: rounds(age) for age in sources}

        def has_progressed():
            assert [each.poll() for each in clients] == [None, None]
            return all(rounds(age) > before[age] + 1 for age in sources)

        until(has_progressed, seconds=3 * PATIENCE, pause=0.05)

    served.environment["PYTHONPATH"] = str(sources["old"])
    with served, contextlib.ExitStack() as stack:
        clients = [stack.enter_context(start(age)) for age in sources]
        store = stack.enter_context(sync.StoreClient([*served.clients.values()], timeout=PATIENCE))
        admin = stack.enter_context(sync.Client([*served.clients.values()], "store"))
        served.environment["PYTHONPATH"] = str(SOURCE)
        for name in "abc":
            progress()
            assert admin.status()["feature_level"] == PREVIOUS.level
            served.stop(name)
            served.start(name)
        until(lambda: admin.status()["feature_level"] == FEATURE_LEVEL, pause=0.05)
        progress()
        for client in clients:
            client.stdin.close()
        assert [client.wait(3 * PATIENCE) for client in clients] == [0, 0]
        counts = [store.counter(name).value() for name in ("tasks", "messages")]
        assert counts == [int(store.get("rounds"))] * 2 == [sum(map(rounds, sources))] * 2
