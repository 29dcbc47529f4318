"""``snapshot restore`` and ``recover`` move fencing tokens and store revisions forward (R11)."""

import json
import time
from contextlib import closing
from types import SimpleNamespace

import msgspec
import pytest

from clusterconsensus.cli import main as cli
from clusterconsensus.storage import token_floor
from clusterconsensus.store import CompactedError, Store
from tests.participant.helpers import STEADY, Book, Ports, cluster, run

WHO = ["--cluster", "shop", "--name", "a", "--address", "127.0.0.1:7001"]


class Issuer(Book):
    def apply(self, change, context):
        super().apply(change, context)
        return context.sequence, context.token


def issue(base, *, snapshot=True):
    """Run the member in ``base/a`` for three changes; return their sequences and tokens."""

    async def main():
        settings = msgspec.structs.replace(STEADY, snapshot_on_close=snapshot)
        async with cluster(base, settings=settings) as held:
            a = await held.start("a", state=Issuer())
            if not a.status().cluster_id:
                await a.init_master()
            return [await a.submit("take") for _ in range(3)]

    return run(main())


def save(base):
    assert cli(["snapshot", "save", str(base / "a"), str(base / "backup")]) == 0
    return str(base / "backup")


def restore(backup, base, *options):
    assert cli(["snapshot", "restore", backup, str(base / "a"), *WHO, *options]) == 0
    return base


def assert_increasing(issued):
    for column in zip(*issued, strict=True):
        assert list(column) == sorted(set(column))


@pytest.mark.slow
@pytest.mark.parametrize("snapshot", [True, False])
def test_tokens_grow_across_repeated_and_chained_restores(tmp_path, snapshot):
    issued = issue(tmp_path, snapshot=snapshot)
    first = save(tmp_path)
    issued += issue(tmp_path, snapshot=snapshot)
    issued += issue(restore(first, tmp_path / "one"), snapshot=snapshot)
    second = save(tmp_path / "one")
    issued += issue(tmp_path / "one", snapshot=snapshot)
    issued += issue(restore(second, tmp_path / "two"), snapshot=snapshot)
    issued += issue(restore(first, tmp_path / "missing" / "parents"), snapshot=snapshot)
    assert cli(["recover", f"{tmp_path}/a", f"{tmp_path}/four/a", *WHO, "--accept-loss"]) == 0
    issued += issue(tmp_path / "four")
    assert_increasing(issued)
    assert max(issued[-1]) < 2**53


@pytest.mark.slow
@pytest.mark.parametrize("snapshot", [True, False])
def test_tokens_ahead_of_the_clock_keep_growing(tmp_path, snapshot):
    issue(tmp_path)
    ahead = restore(save(tmp_path), tmp_path / "one", "--tokens-above", str(2**60))
    issued = issue(ahead, snapshot=snapshot)
    assert min(issued[0]) > 2**60
    backup = save(ahead)
    issued += issue(ahead)
    for name in ("two", "three"):
        issued += issue(restore(backup, tmp_path / name))
    assert_increasing(issued)


def test_host_with_unset_clock_uses_the_time_of_the_backup(tmp_path, monkeypatch, capsys):
    issue(tmp_path)
    backup = save(tmp_path)
    capsys.readouterr()
    monkeypatch.setattr(token_floor, "time", SimpleNamespace(time=lambda: 0.0))
    restore(backup, tmp_path / "one", "--json")
    assert json.loads(capsys.readouterr().out)["token_floor"] > (time.time() - 3600) * 1e6


def test_keep_tokens_continues_from_the_backup(tmp_path):
    before = issue(tmp_path)
    after = issue(restore(save(tmp_path), tmp_path / "one", "--keep-tokens"))
    assert after[0][1] == before[-1][1] + 1


@pytest.mark.parametrize("floor", [-1, 2**62 + 1, 10**30])
def test_floor_out_of_range_changes_nothing(tmp_path, capsys, floor):
    issue(tmp_path)
    options = [*WHO, "--accept-loss", f"--tokens-above={floor}"]
    assert cli(["recover", f"{tmp_path}/a", f"{tmp_path}/new", *options]) == 2
    assert f"between 0 and {2**62}, got {floor}" in capsys.readouterr().err
    assert not (tmp_path / "new").exists()
    assert (tmp_path / "a" / "identity").exists()


@pytest.mark.slow
def test_store_keeps_keys_raises_lock_tokens_and_refuses_old_watches(tmp_path):
    async def lock(base, resume_at=0):
        with closing(Ports()) as ports:
            members = {"a": ports.take()}
            async with Store("a", cluster="shop", members=members, directory=base / "a") as store:
                if resume_at:
                    assert await store.get("key") == b"value"
                    with pytest.raises(CompactedError):
                        await anext(store.watch("key", revision=resume_at))
                await store.put("key", "value")
                async with store.lock("job") as held:
                    return held.token

    run(lock(tmp_path))
    backup = save(tmp_path)
    token = run(lock(tmp_path))
    for name in ("one", "two"):
        before, token = token, run(lock(restore(backup, tmp_path / name), token + 1))
        assert token > before
