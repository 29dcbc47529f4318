"""Commands that meet a member which is still starting, or has no majority or admin listener."""

import asyncio
import socket
from contextlib import closing

import pytest

from clusterconsensus.admin import Admin
from clusterconsensus.cli.main import main
from clusterconsensus.command_line.exit_status import CHECK_OPTIONS, RUN_STATUS, explain
from clusterconsensus.errors import OverloadedError, RemovedError
from clusterconsensus.store import Store
from tests.harness.ports import Ports
from tests.participant.helpers import cluster, run
from tests.support.patience import BUSY, PATIENCE, until


@pytest.mark.parametrize("options", [[], ["--cluster=store"]])
@pytest.mark.parametrize(
    "command", ["kv put k v", "kv get k", "member remove b", "snapshot save FILE", "store locks"]
)
def test_command_to_a_starting_member_asks_to_try_again(tmp_path, capsys, command, options):
    async def scenario(ports):
        store = Store("a", members={"a": ports.take()}, directory=tmp_path / "a")
        words = command.replace("FILE", str(tmp_path / "backup")).split()
        async with Admin(store, address=ports.take()) as admin:
            seconds = 0.3 if options else PATIENCE  # with a name, the command retries until then
            given = [*words, f"--address={admin.address}", f"--timeout={seconds}s", *options]
            return await asyncio.to_thread(main, given)

    with closing(Ports()) as ports:
        status = asyncio.run(scenario(ports))
    error = capsys.readouterr().err
    assert status == 3, error
    assert "--cluster" not in error
    assert options or "still starting" in error
    assert options or "options" not in error


def error_without_a_majority(tmp_path, capsys, command):
    async def scenario(ports):
        members = {name: ports.take() for name in "abc"}
        words = command.replace("FILE", str(tmp_path / "backup")).split()
        async with (
            Store("a", members=members, directory=tmp_path / "a") as store,
            Admin(store, address=ports.take()) as admin,
        ):
            given = [*words, f"--address={admin.address}", f"--timeout={3 * BUSY}s"]
            return await asyncio.to_thread(main, given)

    with closing(Ports()) as ports:
        assert asyncio.run(scenario(ports)) == 3
    return capsys.readouterr().err


@pytest.mark.parametrize("command", ["snapshot save FILE", "store locks"])
def test_command_without_a_majority_blames_neither_listener_nor_options(tmp_path, capsys, command):
    error = error_without_a_majority(tmp_path, capsys, f"{command} --cluster=store")
    assert "run 'status'" in error
    assert "listener" not in error
    assert "options" not in error


@pytest.mark.slow
def test_backup_of_a_misspelled_cluster_blames_the_options(tmp_path, capsys):
    error = error_without_a_majority(tmp_path, capsys, "snapshot save FILE --cluster=typo")
    assert "run 'status'" not in error
    assert "options" in error


@pytest.mark.parametrize("options", [[], ["--cluster=store"]])
@pytest.mark.parametrize("command", ["store locks", "store locks --local", "snapshot save FILE"])
def test_command_to_an_unused_address_blames_the_options(tmp_path, capsys, command, options):
    words = command.replace("FILE", str(tmp_path / "backup")).split()
    with closing(Ports()) as ports:
        assert main([*words, f"--address={ports.take()}", *options]) == 3
    first, remedy = capsys.readouterr().err.splitlines()
    assert first.startswith("clusterconsensus: no admin listener responded")
    assert "majority" not in first
    assert remedy.strip() == CHECK_OPTIONS


@pytest.mark.parametrize(("options", "advice"), [([], RUN_STATUS), (["--local"], CHECK_OPTIONS)])
def test_listing_blames_a_silent_listener_only_if_it_needs_no_master(capsys, options, advice):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"--address=127.0.0.1:{silent.getsockname()[1]}"
        assert main(["store", "locks", address, "--cluster=c", "--timeout=0.1s", *options]) == 3
    first, remedy = capsys.readouterr().err.splitlines()
    assert options or "check --address" in first
    assert remedy.strip() == advice


@pytest.mark.parametrize("kind", [OverloadedError, RemovedError])
def test_refusal_of_a_running_member_does_not_blame_the_options(capsys, kind):
    explain(kind("the reason"))
    assert capsys.readouterr().err == "clusterconsensus: the reason\n"


@pytest.mark.slow
def test_status_of_members_without_a_listener_is_well(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(Admin, "_default_admin_address", lambda *_: "")

    async def scenario():
        async with cluster(tmp_path, "abc") as held:
            master = await held.has_master()
            await until(lambda: all(master.status().followers.values()))
            async with Admin(master, address=held.ports.take()) as admin:
                return await asyncio.to_thread(main, ["status", f"--address={admin.address}"])

    assert run(scenario()) == 0
    shown = capsys.readouterr().out
    assert "all is well" in shown
    assert shown.count("connected") == 2
