"""Commands that administer a running cluster: their output, effects and exit codes."""

import asyncio
import json
import os
import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from rich.console import Console, RenderableType

from clusterconsensus.admin import Admin
from clusterconsensus.cli import main
from clusterconsensus.cli.cluster_view import ClusterView
from clusterconsensus.cli.commands import top
from clusterconsensus.cli.connection import admin_client
from clusterconsensus.cli.main import build_parser
from clusterconsensus.client import Client
from clusterconsensus.monitoring import health
from clusterconsensus.storage import system
from clusterconsensus.transport.tls import CLIENT_NAME
from tests.participant.helpers import Cluster, Ports, cluster, error_of, run
from tests.support.patience import until
from tests.transport.certificates import names_of, write
from tests.transport.http.helpers import Scripted, served

Command = Callable[..., Awaitable[tuple[int, str, str]]]


@pytest.fixture(name="command")
def command_fixture(capsys: pytest.CaptureFixture[str]) -> Command:
    """Runs a command in a thread of its own; returns its exit status, its output, its errors."""

    async def command(*arguments: str) -> tuple[int, str, str]:
        status = await asyncio.to_thread(main, arguments)
        said = capsys.readouterr()
        return status, said.out, said.err

    return command


@asynccontextmanager
async def administered(
    base: Path, names: str, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[Cluster, dict[str, str]]]:
    """A cluster whose members have admin listeners; the environment names that of the first."""
    async with cluster(base, names) as held, AsyncExitStack() as stack:
        ports = Ports()
        stack.callback(ports.close)
        others = {name: ports.take() for name in names}
        for name, address in others.items():
            await stack.enter_async_context(Admin(held[name], address=address, others=others))
        monkeypatch.setenv("CLUSTERCONSENSUS_ADDRESS", f"127.0.0.1:1, {others[names[0]]}")
        yield held, others


@pytest.mark.slow
def test_status_lists_all_members(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: Command
) -> None:
    async def run_all() -> None:
        async with administered(tmp_path, "abc", monkeypatch) as (held, addresses):
            status, out, err = await command("status", "--address", addresses["b"])
            assert (status, err) == (0, "")
            assert out.startswith("shop: all is well\n  a has led for ")
            for line, name in zip(out.splitlines()[-3:], "abc", strict=True):
                assert line.startswith(name)
                assert line.rstrip().endswith(held.member(name).address)
            status, out, _ = await command("status", "--output", "json")
            reported = json.loads(out)
            assert (reported["cluster"], reported["findings"]) == ("shop", [])
            roles = {name: member["role"] for name, member in reported["members"].items()}
            assert roles == {"a": "master", "b": "follower", "c": "follower"}

    run(run_all())


@pytest.mark.parametrize("options", [(), ("--cluster", "shop")])
def test_status_says_that_a_member_has_no_admin_listener(command: Command, options) -> None:
    async def run_all() -> None:
        async with served(Scripted()) as address:
            status, _, err = await command("status", "--address", address, *options)
            assert (status, "a Participant needs an Admin" in " ".join(err.split())) == (3, True)

    run(run_all())


@pytest.mark.slow
def test_status_explains_tls_and_protocol_failures(tmp_path: Path, command: Command) -> None:
    async def run_all() -> None:
        ours = write(tmp_path / "ours", names_of("a"))
        strange = write(tmp_path / "strange", names_of("a"), signed_by="b", believes=["ours"])
        files = [f"--{name}={getattr(ours, name)}" for name in ("certificate", "key", "authority")]
        others = [file.replace("/ours/", "/strange/") for file in files]
        assert str(strange.key) in others[1]
        async with cluster(tmp_path / "a", "a") as held, AsyncExitStack() as stack:
            plain = await stack.enter_async_context(Admin(held["a"], address="127.0.0.1:0"))
            secured = await stack.enter_async_context(
                Admin(held["a"], address="127.0.0.1:0", tls=ours)
            )
            for admin, options, reason in (
                (plain, files, "the TLS handshake failed: the peer uses plain text"),
                (secured, [], "it wants TLS, or another certificate"),
                (secured, others, "it wants TLS, or another certificate"),
            ):
                asked = ("--address", str(admin.address), "--timeout", "3", *options)
                status, _, err = await command("status", *asked)
                assert status == 3
                assert reason in err
            member = held.member("a").address
            status, _, err = await command("status", "--address", member, "--timeout", "3")
            assert (status, "does not speak HTTP" in err) == (3, True), err
            asked = ("--address", str(plain.address), "--cluster", "bank")
            status, _, err = await command("status", *asked)
            assert (status, "'bank' is not served here; available clusters: 'shop'" in err) == (
                2,
                True,
            ), err

    run(run_all())


@pytest.mark.slow
def test_expired_client_certificate_is_named_in_the_error(tmp_path: Path, command: Command) -> None:
    """Both the commands and the client must report it, because the listener only disconnects."""

    async def run_all() -> None:
        ours = write(tmp_path / "ours", names_of("a"))
        old = write(tmp_path / "old", [CLIENT_NAME.format(permission="read")], days=0)
        files = [f"--{name}={getattr(old, name)}" for name in ("certificate", "key", "authority")]
        reason = f"; the certificate {old.certificate} has expired"
        async with (
            cluster(tmp_path / "a", "a") as held,
            Admin(held["a"], address="127.0.0.1:0", tls=ours) as admin,
        ):
            address = str(admin.address)
            for asked in (["status"], ["status", "--cluster", "shop"]):
                status, _, err = await command(*asked, "--address", address, *files)
                assert (status, reason in err) == (3, True), err
            async with Client(address, "shop", tls=old, timeout=0.2) as client:
                for call in (client.read("x"), client.submit("x")):
                    assert reason in str(await error_of(call))

    run(run_all())


@pytest.mark.slow
def test_status_exits_with_1_when_a_member_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: Command
) -> None:
    monkeypatch.setattr(health, "SILENT_SECONDS", 0.3)

    async def run_all() -> None:
        async with administered(tmp_path, "abc", monkeypatch) as (held, _):
            await held.stop("c")
            status, out, _ = await command("status")
            while "has not answered" not in out:
                status, out, _ = await command("status")
            assert status == 1
            assert "2 of 3 voters are left" in out
            assert "c: it has stopped: the participant was closed, without an error" in out
            assert "Fix the cause" not in out

    run(run_all())


@pytest.mark.slow
def test_commands_change_membership_and_transfer_mastership(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: Command
) -> None:
    async def run_all() -> None:
        async with administered(tmp_path, "ab", monkeypatch) as (held, _):
            await held.start("c")
            address = held.member("c").address
            assert await command("member", "add", "c", address) == (0, "added c\n", "")
            assert await command("member", "priority", "c", "0") == (
                0,
                "set the priority of c to 0\n",
                "",
            )
            status, out, _ = await command("member", "list")
            assert out.split("\n")[3].split() == ["c", address, "voter", "0"]
            status, out, err = await command("master", "transfer", "c")
            assert (status, out) == (4, "")
            assert "priority 0" in err
            assert await command("master", "transfer", "b") == (0, "handed over to b\n", "")
            _, out, _ = await command("master", "reset-clock")
            assert out == "the replicated clock is not ahead of the majority's clocks\n"
            _, out, _ = await command("master", "show")
            assert out.startswith(f"b ({held.member('b').address}) is master; confirmed in ")
            _, out, _ = await command("master", "show", "--output", "json")
            assert json.loads(out)["master"]["id"] == "b"
            _, out, _ = await command("member", "priority", "c", "1", "--json")
            assert json.loads(out) == {"action": "priority", "member": "c"}
            assert await command("member", "demote", "c") == (0, "demoted c\n", "")
            assert await command("member", "promote", "c") == (0, "promoted c\n", "")
            assert await command("member", "remove", "c") == (0, "removed c\n", "")
            status, _, err = await command("member", "move", "z", address)
            assert (status, "'z'" in err) == (4, True)

    run(run_all())


@pytest.mark.slow
def test_backup_from_running_member_is_private_durable_and_restorable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: Command
) -> None:
    synced: list[str] = []
    sync = system.sync_names

    def sync_names(descriptor: int) -> None:
        synced.extend(os.listdir(descriptor))
        sync(descriptor)

    monkeypatch.setattr(system, "sync_names", sync_names)

    async def run_all() -> None:
        async with administered(tmp_path, "a", monkeypatch) as (held, _):
            await held["a"].submit(["x", 7])
            file = str(tmp_path / "backup.snap")
            status, out, err = await command("snapshot", "save", file)
            assert (status, err) == (0, "")
            assert out.startswith(f"{file}: saved and verified")
            assert stat.S_IMODE(os.stat(file).st_mode) == 0o600, "nobody else may read the state"
            assert "backup.snap" in synced, "its name is durable, too"
            status, _, err = await command("snapshot", "save", file)
            assert (status, "exists already" in err) == (2, True)
        directory = str(tmp_path / "restored")
        restored = ("--cluster", "shop", "--name", "a", "--address", held.member("a").address)
        assert (await command("snapshot", "restore", file, directory, *restored))[0] == 0
        again = await held.start("a", directory=directory)
        assert await again.read(lambda book: book.items) == {"x": 7}
        await held.stop("a")

    run(run_all())


@pytest.mark.parametrize(
    ("arguments", "status", "words"),
    [
        ([], 2, "no address given: use --address"),
        (
            ["--address", "127.0.0.1:1"],
            3,
            "127.0.0.1:1: Connection refused\n  check that the member",
        ),
        (["--address", "127.0.0.1:1", "--key", "x"], 2, "TLS needs --certificate and --authority"),
    ],
)
def test_status_errors_give_reason_and_exit_code(
    arguments: list[str],
    status: int,
    words: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.delenv("CLUSTERCONSENSUS_ADDRESS", raising=False)
    assert main(["status", *arguments]) == status
    said = capsys.readouterr()
    assert said.out == ""
    assert words in said.err


@pytest.mark.slow
def test_member_add_timeout_reports_unknown_outcome(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: Command
) -> None:
    async def run_all() -> None:
        async with administered(tmp_path, "a", monkeypatch) as (held, _):
            nobody = held.member("b").address
            status, _, err = await command("member", "add", "b", nobody, "--timeout", "1")
            assert status == 5, err
            assert f"member b ({nobody}): it has not answered, or not caught up yet" in err
            assert "run 'member list'" in err

    run(run_all())


@pytest.mark.slow
def test_top_shows_master_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    seen: list[str] = []

    def note(watched: ClusterView, console: Console) -> RenderableType:
        seen[:] = [notice["event"] for notice in watched.notices]
        return picture(watched, console)

    picture = top.picture
    monkeypatch.setattr(top, "picture", note)

    async def run_all() -> None:
        async with administered(tmp_path, "ab", monkeypatch) as (held, _):
            async with admin_client(build_parser().parse_args(["top"])) as reach:
                showing = asyncio.create_task(top.top(reach))
                await held["a"].transfer_master("b")
                await until(lambda: "BecameMaster" in seen and "LostMaster" in seen)
                showing.cancel()  # as Ctrl-C does
                with pytest.raises(asyncio.CancelledError):
                    await showing
            last = capsys.readouterr().out
            assert "b has led for" in last
            assert "changes a second" in last
            assert "became master with ballot" in last

    run(run_all())


def test_top_json_prints_updates_until_its_reader_closes_the_pipe(tmp_path, monkeypatch):
    async def run_all():
        async with administered(tmp_path, "a", monkeypatch):
            options = build_parser().parse_args(["top", "--json"])
            with pytest.raises(BrokenPipeError):
                await asyncio.to_thread(top.run, options)

    def read_until_master(**update):
        assert "silent" not in update["members"]["a"]
        assert set(update) == {"cluster", "findings", "members", "error"}
        if update["members"]["a"].get("role") == "master":
            raise BrokenPipeError

    monkeypatch.setattr(top, "print_json", read_until_master)
    run(run_all())


@pytest.mark.slow
@pytest.mark.parametrize("asked", "ab")
def test_membership_command_says_when_nothing_changed(tmp_path, monkeypatch, command, asked):
    async def run_all():
        async with administered(tmp_path, "abc", monkeypatch) as (held, addresses):
            at, address = ("--address", addresses[asked]), held.member("c").address
            for action in ("replace", "add", "move"):
                status, out, _ = await command("member", action, "c", address, *at)
                assert (status, out.startswith("nothing changed: c ")) == (0, True), out
            for action, said in (
                ("promote", "nothing changed: c is already in the requested state"),
                ("demote", "demoted c"),
                ("demote", "nothing changed: c is already in the requested state"),
                ("promote", "promoted c"),
            ):
                assert await command("member", action, "c", *at) == (0, f"{said}\n", "")

    run(run_all())
