"""Running blocking clients follow a restore while a member still waits to be added."""

import shutil

import pytest

from clusterconsensus import WrongClusterError, sync
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked
from tests.system.cluster_lifecycle.served import Served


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
@pytest.mark.parametrize("members", ["current", "released"])
def test_blocking_client_follows_after_one_error(members, tmp_path, tmp_path_factory):
    served = Served(tmp_path, "ab")
    if members != "current":
        served.environment |= {"PYTHONPATH": str(unpacked(PREVIOUS.commit, tmp_path_factory))}
    with served, sync.StoreClient([*served.clients.values()], timeout=PATIENCE) as client:
        client.put("k", "old")
        restore_first_member(served, str(tmp_path / "backup"))
        with pytest.raises(WrongClusterError, match="later calls use the restored"):
            client.get("k")
        assert client.get("k") == b"restored"
        client.put("k", "new")
