"""Running blocking clients follow a restore while a member still waits to be added."""

import contextlib
import os
import shutil
import sys

import pytest

from clusterconsensus import WrongClusterError, sync
from tests.harness.processes import PIPES, Process
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.releases import RELEASES, releases_from, unpacked
from tests.system.cluster_lifecycle.served import Served

RELEASED_CLIENT = """
import sys
from clusterconsensus import ConsensusError, sync

with sync.StoreClient(sys.argv[1]) as client:
    for line in sys.stdin:
        try:
            print(client.get("k", timeout=float(line)).decode(), flush=True)
        except ConsensusError as error:
            print(error.code, flush=True)
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return {"PYTHONPATH": str(unpacked(RELEASES[6], tmp_path_factory))}


def succeed(served, *arguments):
    ended = served.command(*arguments)
    assert ended.returncode == 0, ended.stderr


def restore_first_member(served, backup):
    succeed(served, "snapshot", "save", backup)
    served.kill("a", "b")
    for directory in served.directories.values():
        shutil.rmtree(directory)
    names = ["--cluster", "store", "--name", "a", "--peer-address", served.addresses["a"]]
    succeed(served, "snapshot", "restore", backup, str(served.directories["a"]), *names)
    served.start("a", "b")
    with sync.StoreClient(served.clients["a"], timeout=PATIENCE) as new:
        new.put("k", "restored")


@pytest.mark.slow
@pytest.mark.parametrize("members", ["current", *releases_from(6)])
def test_blocking_client_follows_after_one_error(members, tmp_path, tmp_path_factory):
    served = Served(tmp_path, "ab")
    if members != "current":
        served.environment |= {"PYTHONPATH": str(unpacked(members.commit, tmp_path_factory))}
    with served, sync.StoreClient([*served.clients.values()], timeout=PATIENCE) as client:
        client.put("k", "old")
        restore_first_member(served, str(tmp_path / "backup"))
        with pytest.raises(WrongClusterError, match="later calls use the restored"):
            client.get("k")
        assert client.get("k") == b"restored"
        client.put("k", "new")


@pytest.mark.slow
def test_client_of_0_6_0_retries_and_follows_once_the_member_is_added(released, tmp_path):
    def get(seconds):
        print(seconds, file=client.stdin, flush=True)
        return client.stdout.readline().strip()

    with contextlib.ExitStack() as stack:
        served = stack.enter_context(Served(tmp_path, "ab"))
        succeed(served, "kv", "put", "k", "old", "--timeout", str(PATIENCE))
        command = [sys.executable, "-P", "-c", RELEASED_CLIENT, ",".join(served.clients.values())]
        client = stack.enter_context(
            Process(command, env=os.environ | released, text=True, **PIPES)
        )
        assert get(PATIENCE) == "old"
        restore_first_member(served, str(tmp_path / "backup"))
        assert get(2) == "not_applied"
        succeed(served, "member", "add", "b", served.addresses["b"], "--timeout", str(PATIENCE))
        assert [get(PATIENCE), get(PATIENCE)] == ["wrong_cluster", "restored"]
