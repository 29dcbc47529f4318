"""Commands use the next address if a member cannot serve, and exit with 3 if none can."""

import asyncio
import contextlib
import errno
import json
import os
import shlex
import signal

import pytest
from starlette.responses import FileResponse, PlainTextResponse, Response

from clusterconsensus.admin import Admin, listener
from clusterconsensus.cli import main
from clusterconsensus.cli.examples import EXAMPLES
from clusterconsensus.cli.main import build_parser
from clusterconsensus.client import admin as admin_client
from clusterconsensus.errors import DeniedError, DiskFullError
from clusterconsensus.storage.files import LargeFile
from tests.harness.ports import Ports
from tests.participant.helpers import cluster, run
from tests.project.interface.offered import participant
from tests.support import virtual_time
from tests.support.patience import BUSY
from tests.sync.helpers import until
from tests.system.cluster_lifecycle.disks import Disks
from tests.system.cluster_lifecycle.served import Served


def connecting_commands():
    """Return the words of one example of each command that connects to a cluster."""
    parser, found = build_parser(), {}
    for example in EXAMPLES:
        words = shlex.split(example.replace("\\\n", "").partition(" --address")[0])
        if not {"|", ">>"} & set(words) and "timeout" in (options := parser.parse_args(words)):
            found.setdefault(f"{options.command} {vars(options).get('action', '')}".strip(), words)
    return found


COMMANDS = connecting_commands()


@pytest.mark.parametrize("named", [[], ["--cluster=store"]], ids=["unnamed", "named"])
@pytest.mark.parametrize("command", COMMANDS)
def test_unreachable_cluster_exits_with_3(command, named, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    words = COMMANDS[command]
    program = ["--", "true"] if "--" in words else []
    words = words[: words.index("--")] if program else words
    monkeypatch.setattr(asyncio, "run", virtual_time.run_with_sockets)
    with Ports() as ports:
        addresses = [ports.take(), ports.take()]
        options = [f"--address={','.join(addresses)}", "--timeout=50ms", *named]
        assert main([*words, *options, *["--wait=50ms"] * bool(program), *program]) == 3
    assert addresses[0] in capsys.readouterr().err
    assert os.listdir() == []


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["down", "frozen", "lost disk", "removed", "full disk"])
def test_commands_skip_a_first_member_that_cannot_serve(fault, tmp_path):
    with contextlib.ExitStack() as stack:
        directories = {}
        if fault == "full disk":
            try:
                disks = stack.enter_context(Disks(tmp_path / "disks", "c"))
            except OSError as error:
                pytest.skip(str(error))
            directories["c"] = disks.place("c")
        options = {name: {"set": "segment_bytes=1MiB"} for name in "abc"}
        served = Served(tmp_path, "abc", options=options, directories=directories)
        stack.enter_context(served)
        stack.callback(lambda: served.kill(*served.processes))

        def must(line, members="cab"):
            addresses = ",".join(served.clients[name] for name in members)
            result = served.command(*line.split(), "--address", addresses)
            assert result.returncode == 0, f"{line}: {result.stderr}"
            return result.stdout

        def wait_until_master_is_a(line):
            """If a busy machine has caused an election, the priority makes "a" master again."""
            until(lambda: must(line).startswith("a "))

        until(lambda: served.command("master", "transfer", "a").returncode == 0)
        must("kv put color red")
        if fault == "frozen":
            served.processes["c"].send_signal(signal.SIGSTOP)
        elif fault == "removed":
            must("member remove c", "a")
        elif fault == "full disk":
            disks.fill("c")
            for _ in range(6):  # more than the preallocated segments hold
                must(f"kv put large {'x' * 900_000}", "a")
            served.until("c", lambda view: (view.members["c"].status or {}).get("disk_full"))
        else:
            served.kill("c")
        if fault == "lost disk":
            served.directories["c"] = tmp_path / "empty"
            served.start("c")

        for number, named in enumerate(["", "--cluster store"]):
            saved = json.loads(must(f"snapshot save {tmp_path}/{number}.snap --json {named}"))
            assert saved["member_id"] in "ab"
            must(f"member priority a {number + 2} {named}")
            until(lambda named=named, number=number: priorities(must, named)["a"] == number + 2)
            assert ("c" in priorities(must, named)) == (fault != "removed")
            wait_until_master_is_a(f"master show {named}")
            must(f"master reset-clock {named}")
            must(f"store overview {named}")
            assert must(f"kv get color {named}") == "red"
        wait_until_master_is_a(f"master elect --cluster store --timeout {2 * BUSY}")


def test_listener_whose_member_has_not_started_is_skipped(tmp_path, capsys):
    async def scenario():
        async with (
            cluster(tmp_path, "a") as held,
            Admin(participant(), address="127.0.0.1:0") as first,
            Admin(held["a"], address="127.0.0.1:0") as second,
        ):
            addresses = f"--address={first.address},{second.address}"
            return await asyncio.to_thread(main, ["master", "show", addresses])

    assert run(scenario()) == 0, capsys.readouterr().err


def priorities(must, named):
    members = json.loads(must(f"member list --json {named}"))["members"]
    return {each["id"]: each["priority"] for each in members}


def raising(error):
    def respond(path, media_type):
        raise error

    return respond


def corrupt(path, media_type):
    with open(path, "rb") as file:
        return Response(file.read()[:-1] + b"\xff" * 5000, media_type=media_type)


def stalling(path, media_type):
    async def respond(scope, receive, send):
        headers = [(b"content-length", b"99999")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": b"x" * 9999, "more_body": True})
        while (await receive())["type"] != "http.disconnect":
            pass

    return respond


FAULTS = {
    "full disk": (raising(DiskFullError("no space for the snapshot")), 4, "no space for the"),
    "proxy error": (lambda *_, **__: PlainTextResponse("", 502), 3, "HTTP status 502"),
    "stalled": (stalling, 3, "timed out"),
    "corrupt": (corrupt, 1, "at offset"),
}


CASES = [pytest.param(name, marks=[pytest.mark.slow] * (name == "stalled")) for name in FAULTS]


def save(tmp_path, monkeypatch, responses):
    """Save from two members, whose snapshots get these responses in turn. Return the status."""
    monkeypatch.setattr(listener, "FileResponse", lambda *a, **k: responses.pop(0)(*a, **k))
    monkeypatch.setattr(admin_client, "STREAM_SECONDS", 0)
    (backups := tmp_path / "backups").mkdir()

    async def scenario():
        async with (
            cluster(tmp_path, "ab") as held,
            Admin(held["a"], address="127.0.0.1:0") as first,
            Admin(held["b"], address="127.0.0.1:0") as second,
        ):
            options = ["--address", f"{first.address},{second.address}", *timeout]
            return await asyncio.to_thread(main, ["snapshot", "save", f"{backups}/1", *options])

    timeout = ["--timeout", str(2 * BUSY)] if stalling in responses else []
    status = run(scenario())
    assert os.listdir(backups) == ([] if status else ["1"])
    return status


@pytest.mark.slow
@pytest.mark.parametrize("fault", CASES)
def test_failed_download_starts_again_at_the_next_member(fault, tmp_path, monkeypatch):
    responses = [FAULTS[fault][0], FileResponse]
    assert (save(tmp_path, monkeypatch, responses), responses) == (0, [])
    assert main(["snapshot", "inspect", f"{tmp_path}/backups/1"]) == 0


@pytest.mark.slow
@pytest.mark.parametrize("fault", CASES)
def test_save_reports_each_member_if_all_downloads_fail(fault, tmp_path, monkeypatch, capsys):
    respond, status, reason = FAULTS[fault]
    assert save(tmp_path, monkeypatch, [respond, respond]) == status
    assert capsys.readouterr().err.count(reason) == 2


@pytest.mark.slow
def test_healthy_cluster_takes_one_snapshot(tmp_path, monkeypatch):
    responses = [FileResponse, FileResponse]
    assert (save(tmp_path, monkeypatch, responses), len(responses)) == (0, 1)


@pytest.mark.slow
def test_denied_download_exits_with_4_and_is_not_repeated(tmp_path, monkeypatch):
    responses = [raising(DeniedError("the permission admin is missing")), FileResponse]
    assert (save(tmp_path, monkeypatch, responses), len(responses)) == (4, 1)


@pytest.mark.slow
def test_full_local_disk_exits_with_4_and_is_not_repeated(tmp_path, monkeypatch):
    class Full(LargeFile):
        def append(self, data):
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("clusterconsensus.cli.snapshot_download.LargeFile", Full)
    responses = [FileResponse, FileResponse]
    assert (save(tmp_path, monkeypatch, responses), len(responses)) == (4, 1)
