"""``kv delete --prefix`` deletes in steps."""

import json

import pytest

from clusterconsensus.cli import main
from clusterconsensus.cli.commands import kv
from clusterconsensus.errors import DeniedError
from clusterconsensus.store import Put
from clusterconsensus.store.client.key_client import KeyClient
from clusterconsensus.sync import StoreClient
from tests.system.cluster_lifecycle.served import Served


@pytest.mark.slow
@pytest.mark.parametrize(("may_read", "steps"), [(True, [9, 9, 7]), (False, [25])])
def test_prefix_is_deleted_in_steps_if_it_can_be_read(
    may_read, steps, tmp_path, monkeypatch, capsys
):
    async def deny(*arguments, **options):
        raise DeniedError("the permission 'read' is missing")

    monkeypatch.setattr(kv, "DELETED_AT_ONCE", 10)
    keys = [b"a", b"a0", *(b"a/%d" % number for number in range(25))]
    with Served(tmp_path, "a") as served, StoreClient(served.clients["a"]) as store:
        revision = store.transaction([], [Put(key, b"") for key in keys]).revision
        with monkeypatch.context() as patch:
            if not may_read:
                patch.setattr(KeyClient, "ask", deny)
            address = f"--address={served.clients['a']}"
            assert main(["kv", "delete", "a/", "--prefix", "--json", address]) == 0
            assert json.loads(capsys.readouterr().out) == {"deleted": 25}
            assert main(["kv", "delete", "a/", "--prefix", address]) == 1
            assert "no key matches, so nothing was deleted" in capsys.readouterr().err
        assert [each.key for each in store.range().kvs] == [b"a", b"a0"]
        with store.watch(revision=revision + 1) as watch:
            assert [len(next(watch)[1]) for _ in steps] == steps
