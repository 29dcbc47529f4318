"""The ``snapshot`` and ``recover`` commands, and starting a cluster from their output."""

import errno
import json
import os
import re
import sys
from pathlib import Path
from typing import Any

import pytest

from clusterconsensus.cli import main
from clusterconsensus.cli.commands import recover as recover_command
from clusterconsensus.storage.disaster_recovery import RecoveryReport
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.identity import read_identity
from clusterconsensus.store import Store
from tests.participant.helpers import FAST, Cluster, Ports, cluster, run
from tests.support.patience import until

MEMBER = ["--cluster", "shop2", "--name", "n", "--address", "127.0.0.1:7001"]


async def grown(base: Path, *, snapshot: bool = True, running: Any = None) -> None:
    """A member's directory ``base/a``: ten changes, a snapshot after the fifth."""
    async with cluster(base, "a", settings=FAST) as held:
        for number in range(10):
            if number == 5 and snapshot:
                await held["a"].snapshot()
            await held["a"].submit(["x", number])
        if running is not None:
            running(held)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    run(grown(tmp_path))
    return tmp_path / "a"


def cut_off(directory: Path) -> None:
    """Corrupt the middle of the journal's data."""
    path = sorted(directory.glob("journal-*.log"))[0]
    data = bytearray(path.read_bytes())
    used = len(bytes(data).rstrip(b"\0"))
    data[4096 + (used - 4096) // 2] ^= 0xFF
    path.write_bytes(data)


def names(path: Path) -> list[str]:
    return sorted(found.name for found in path.iterdir())


def content(path: Path) -> dict[str, bytes]:
    return {found.name: found.read_bytes() for found in sorted(path.iterdir())}


# -- what runs


WHOLE = sum(range(10))
ALL_BUT_THE_LAST = WHOLE - 9
"""A running member notes what is committed with its next write, or after a while."""


async def goes_on(base: Path, arguments: list[str], *expected: int) -> None:
    """Check that the member of ``base/made``, which a command creates, starts, becomes master and
    adds another member."""
    ports = Ports()
    held = Cluster(base, ports, FAST, "shop2")
    try:
        who = ["--cluster", "shop2", "--name", "n", "--address", held.member("n").address]
        assert main([*arguments, *who]) == 0
        first = await held.start("n", directory=str(base / "made"))
        await held.has_master()
        found = first.state.items["x"]
        assert found in expected
        assert await first.submit(["x", 1]) == found + 1
        await held.start("m")
        await first.add_participant(held.member("m"))
        await until(lambda: held.x("m") == found + 1)
    finally:
        await held.close()
        ports.close()


@pytest.mark.slow
@pytest.mark.parametrize("snapshot", [True, False])
def test_cluster_runs_from_restored_backup(tmp_path: Path, snapshot: bool) -> None:
    file, made = str(tmp_path / "shop.backup"), str(tmp_path / "made")

    def save(held: Cluster) -> None:
        assert main(["snapshot", "save", held.directory("a"), file]) == 0

    run(grown(tmp_path, snapshot=snapshot, running=save))
    arguments = ["snapshot", "restore", file, made]
    run(goes_on(tmp_path, arguments, WHOLE, ALL_BUT_THE_LAST))


@pytest.mark.slow
def test_cluster_runs_from_recovered_member_directory(directory: Path, tmp_path: Path) -> None:
    arguments = ["recover", str(directory), str(tmp_path / "made"), "--accept-loss"]
    run(goes_on(tmp_path, arguments, WHOLE))


@pytest.fixture
def file(directory, capsys):
    assert main(["snapshot", "save", str(directory), str(directory.parent / "backup")]) == 0
    capsys.readouterr()
    return str(directory.parent / "backup")


@pytest.fixture(params=["restore", "recover"])
def rebuild(request, directory, file):
    """The arguments of a command that creates a cluster, up to its new directory."""
    if request.param == "restore":
        return ["snapshot", "restore", file]
    return ["recover", "--accept-loss", str(directory)]


@pytest.mark.slow
def test_cluster_runs_from_new_volume_whose_lost_and_found_is_kept(rebuild, tmp_path):
    (found := tmp_path / "made/lost+found").mkdir(parents=True)
    (found / "#12").write_text("orphan")
    run(goes_on(tmp_path, [*rebuild, str(tmp_path / "made")], WHOLE))
    assert content(found) == {"#12": b"orphan"}


def test_volume_with_another_file_is_refused_and_the_file_is_named(rebuild, tmp_path, capsys):
    (tmp_path / "made/lost+found").mkdir(parents=True)
    (tmp_path / "made/notes").touch()
    assert main([*rebuild, str(tmp_path / "made"), *MEMBER]) == 2
    assert "is not empty: it contains 'notes'" in capsys.readouterr().err
    assert names(tmp_path / "made") == ["lost+found", "notes"]


# -- defaults

LISTED = "MEMBERS=a=h:1,b=h:2,host=h:3"


def set_variables(monkeypatch, variables):
    monkeypatch.setattr("socket.gethostname", lambda: "host.example.com")
    for each in variables.split():
        name, _, value = each.partition("=")
        monkeypatch.setenv(f"CLUSTERCONSENSUS_{name}", value)


@pytest.mark.parametrize(
    ("variables", "options", "expected"),
    [
        (f"{LISTED} NAME=b ADDRESS=admin:7200 LISTEN=0.0.0.0:2", "", "shop b h:2"),
        (f"{LISTED} CLUSTER=bank", "", "bank host h:3"),
        ("", "--name z --peer-address h:9", "shop z h:9"),
        (f"{LISTED} NAME=b CLUSTER=shop", "--cluster bank --name a", "bank a h:1"),
        (f"{LISTED} NAME=b", "--name z --peer-address h:9", "shop z h:9"),
        ("MEMBERS=invalid NAME=? CLUSTER=?", " ".join(MEMBER), "shop2 n 127.0.0.1:7001"),
        ("DIRECTORY=/data", "", "shop local 127.0.0.1:0"),
    ],
)
def test_new_cluster_defaults_to_the_variables_of_serve(
    rebuild, variables, options, expected, tmp_path, monkeypatch, capsys
):
    set_variables(monkeypatch, variables)
    assert main([*rebuild, *options.split(), "--json", str(tmp_path / "made")]) == 0
    made = json.loads(capsys.readouterr().out)
    made = made.get("made", made)
    assert [made["cluster"], *made["member"]] == expected.split()


@pytest.mark.costly(9)
@pytest.mark.parametrize(
    ("variables", "options", "message"),
    [
        (f"{LISTED} NAME=z", "", "member 'z' is not among CLUSTERCONSENSUS_MEMBERS: a, b, host"),
        ("MEMBERS=a=h:1,b=h:2", "--address h:1", "member 'host' is not among"),
        (f"{LISTED} NAME=z", "--address h:1", "member 'z' is not among"),
        ("DIRECTORY=/data CERTIFICATE=/a.pem MEMBER=a=h:1", "", "mean CLUSTERCONSENSUS_MEMBERS?"),
        (f"{LISTED} CLUSTR=shop", "", "mean CLUSTERCONSENSUS_CLUSTER?"),
        ("MEMBERS=a", "", "CLUSTERCONSENSUS_MEMBERS: invalid member"),
        ("DIRECTORY=/data NAME=a", "", "give --address,"),
        ("DIRECTORY=/data", "--address h:1", "give --name,"),
        ("ADDRESS=h:7200 NAME=a CLUSTER=shop", "", "give --address,"),
    ],
)
def test_incomplete_variables_are_refused(
    rebuild, variables, options, message, tmp_path, monkeypatch, capsys
):
    set_variables(monkeypatch, variables)
    with pytest.raises(SystemExit, match="2"):
        main([*rebuild, str(tmp_path / "made"), *options.split()])
    assert message in capsys.readouterr().err
    assert not (tmp_path / "made").exists()


def test_certificate_without_member_list_does_not_select_a_cluster_of_one(
    rebuild, tmp_path, monkeypatch, capsys
):
    set_variables(monkeypatch, "DIRECTORY=/data CERTIFICATE=/a.pem")
    assert main([*rebuild, str(tmp_path / "made")]) == 2
    assert "CERTIFICATE must not be set without CLUSTERCONSENSUS_MEMBERS" in capsys.readouterr().err
    assert not (tmp_path / "made").exists()


def test_application_starts_on_backup_restored_with_only_its_directory_variable(
    tmp_path, monkeypatch
):
    async def count():
        async with Store.from_env(shared=False) as store:
            return await store.counter("starts").add()

    set_variables(monkeypatch, f"DIRECTORY={tmp_path}/old")
    assert run(count()) == 1
    assert main(["snapshot", "save", f"{tmp_path}/old", f"{tmp_path}/backup"]) == 0
    set_variables(monkeypatch, f"DIRECTORY={tmp_path}/new")
    assert main(["snapshot", "restore", f"{tmp_path}/backup"]) == 0
    assert run(count()) == 2


# -- what is told


def test_snapshot_save_and_inspect_print_the_same_summary(
    directory: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = content(directory)
    file = tmp_path / "shop.backup"
    assert main(["snapshot", "save", str(directory), str(file)]) == 0
    saved = capsys.readouterr().out
    assert content(directory) == before
    assert f"{file}: saved and verified" in saved
    assert main(["snapshot", "inspect", str(file)]) == 0
    shown = capsys.readouterr().out
    assert f"{file}: intact" in shown
    shown, saved = (re.sub(r"\d+ seconds ago", "0 seconds ago", text) for text in (shown, saved))
    assert shown.splitlines()[1:] == saved.splitlines()[1:]
    for words in ("shop (", "written by", "bytes of state", "a (127.0.0.1:", "voter", "ago"):
        assert words in shown
    assert main(["snapshot", "inspect", "--json", str(file)]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["file"] == str(file)
    assert report["last_seq"] >= 12
    assert report["snapshot_seq"] > 0
    raw = next(directory.glob("snapshot-*.snap"))
    assert main(["snapshot", "inspect", str(raw)]) == 0
    assert "entries        none" in capsys.readouterr().out


def test_snapshot_save_works_without_rich_installed(
    directory: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in [name for name in sys.modules if name.partition(".")[0] == "rich"]:
        monkeypatch.setitem(sys.modules, name, None)
    monkeypatch.setitem(sys.modules, "rich", None)
    assert main(["snapshot", "save", str(directory), str(tmp_path / "file")]) == 0


def test_restore_prints_identity_of_new_cluster(
    directory: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file, made = str(tmp_path / "file"), tmp_path / "made"
    assert main(["snapshot", "save", str(directory), file]) == 0
    capsys.readouterr()
    assert main(["snapshot", "restore", file, str(made), *MEMBER]) == 0
    shown = capsys.readouterr().out
    identity = read_identity(RealFiles(), str(made))
    assert identity is not None
    assert (identity.cluster, identity.member_id) == ("shop2", "n")
    assert identity.cluster_id in shown
    assert "n (127.0.0.1:7001)" in shown
    assert "a (127.0.0.1:" in shown
    again = tmp_path / "again"
    assert main(["snapshot", "restore", "--json", file, str(again), *MEMBER]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["directory"] == str(again)
    assert found["cluster_id"] != identity.cluster_id, "ids are never used twice"
    assert found["disk_id"] != identity.disk_id


def test_recover_reports_data_loss_and_requires_accept_loss_flag(
    directory: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = content(directory)
    made = tmp_path / "made"
    arguments = ["recover", str(directory), str(made), *MEMBER]
    assert main(arguments) == 3
    output = capsys.readouterr()
    for words in (
        "recovered",
        "known to be committed",
        "newest change",
        "members",
        "voter",
    ):
        assert words in output.out
    assert "never start" not in output.out.lower()
    assert output.err.startswith("clusterconsensus: nothing was done: --accept-loss is needed")
    assert not made.exists()
    assert main([*arguments, "--json"]) == 3
    found = json.loads(capsys.readouterr().out)
    assert found["made"] is None
    assert found["survey"]["unknown"] == 0
    assert main([*arguments, "--accept-loss", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["made"]["last_seq"] == found["survey"]["last_seq"] + 2
    before["identity.given-up"] = before.pop("identity")
    assert content(directory) == before


def test_recover_names_the_corrupt_journal_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run(grown(tmp_path, snapshot=False))
    for snapshot in (tmp_path / "a").glob("snapshot-*.snap"):
        snapshot.unlink()
    cut_off(tmp_path / "a")
    arguments = ["recover", str(tmp_path / "a"), str(tmp_path / "made"), *MEMBER]
    assert main(arguments) == 3
    assert "journal-00000001.log" in capsys.readouterr().out
    assert main(["snapshot", "save", str(tmp_path / "a"), str(tmp_path / "file")]) == 1
    assert "journal-00000001.log" in capsys.readouterr().err
    assert main([*arguments, "--accept-loss"]) == 0
    assert "Never start the retired members" in capsys.readouterr().out
    assert main(["inspect", str(tmp_path / "made")]) == 0


def test_recovery_report_lists_uncertain_lost_and_corrupt_entries() -> None:
    survey = RecoveryReport(
        directory="/d",
        cluster="shop",
        cluster_id="c",
        member_id="a",
        disk_id="d",
        snapshot_seq=0,
        last_seq=1234,
        last_instance=1,
        last_owner="a@d",
        known_seq=1230,
        unknown=4,
        missing_seq=1300,
        damage=["one", "two"],
        recovering=True,
        time=1e300,
        configuration_seq=1,
        given_up=["a (a:1) voter"],
    )
    rows = dict(recover_command._survey_rows(survey))
    assert rows["not known"] == "whether the 4 entries 1231 to 1234 were committed; they are kept"
    assert rows["lost"] == "1235 to 1300, which were committed, and more"
    assert "may be missing anywhere" in rows["doubtful"]
    assert rows["damaged"] == "two"
    assert rows["newest change"].startswith("at 1e+300 seconds")


# -- what is refused


@pytest.mark.slow
def test_invalid_input_prints_one_error_line_and_creates_no_files(
    directory: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = str(tmp_path / "file")
    made = str(tmp_path / "made")
    assert main(["snapshot", "save", str(directory), file]) == 0
    text = tmp_path / "notes.txt"
    text.write_text("these are only notes of mine, nothing else\n")
    cut = tmp_path / "cut"
    cut.write_bytes(Path(file).read_bytes()[:-5])
    empty = tmp_path / "nothing"
    empty.mkdir()
    before = names(tmp_path)
    missing = str(tmp_path / "missing")
    cases = [
        (["snapshot", "save", missing, made], 2, missing),
        (["snapshot", "save", str(empty), made], 2, f"{empty} holds neither"),
        (["snapshot", "save", str(directory), file], 2, f"{file}: already exists"),
        (["snapshot", "save", str(directory), f"{missing}/file"], 2, "cannot be written"),
        (["snapshot", "inspect", missing], 2, f"{missing}: cannot be read"),
        (["snapshot", "inspect", str(empty)], 2, f"{empty}: cannot be read"),
        (["snapshot", "inspect", str(text)], 1, f"{text}: is not a snapshot"),
        (["snapshot", "inspect", str(cut)], 1, f"{cut}: at offset"),
        (["snapshot", "restore", missing, made, *MEMBER], 2, f"{missing}: cannot be read"),
        (["snapshot", "restore", str(text), made, *MEMBER], 1, f"{text}: is not a snapshot"),
        (["snapshot", "restore", str(cut), made, *MEMBER], 1, f"{cut}: at offset"),
        (["snapshot", "restore", file, str(directory), *MEMBER], 2, "is not empty"),
        (["snapshot", "restore", file, file, *MEMBER], 2, f"directory {file} cannot be created"),
        (["snapshot", "restore", file, f"{file}/a", *MEMBER], 2, "cannot be created"),
        (["recover", missing, made, *MEMBER, "--accept-loss"], 2, missing),
        (["recover", str(directory), file, *MEMBER, "--accept-loss"], 2, "cannot be created"),
    ]
    capsys.readouterr()
    for arguments, status, words in cases:
        assert main(arguments) == status, arguments
        output = capsys.readouterr()
        assert words in output.err
        assert output.err.startswith("clusterconsensus: ")
        assert output.err.count("\n") == 1
        assert names(tmp_path) == before, arguments


def test_recover_rejects_directory_of_running_member(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def refused(held: Cluster) -> None:
        arguments = ["recover", held.directory("a"), str(tmp_path / "made"), *MEMBER]
        assert main([*arguments, "--accept-loss"]) == 2

    run(grown(tmp_path, running=refused))
    assert f"is in use by process {os.getpid()}: stop the member first" in capsys.readouterr().err


def test_full_disk_exits_with_4_and_leaves_no_partial_output(
    directory: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    file, made = tmp_path / "file", tmp_path / "made"
    assert main(["snapshot", "save", str(directory), str(file)]) == 0

    def create(files: RealFiles, path: str) -> Any:
        raise OSError(errno.ENOSPC, "no space left on device", path)

    monkeypatch.setattr(RealFiles, "create", create)
    (made / "lost+found").mkdir(parents=True)
    capsys.readouterr()
    for arguments in (
        ["snapshot", "save", str(directory), str(tmp_path / "other")],
        ["snapshot", "restore", str(file), str(made), *MEMBER],
        ["recover", str(directory), str(made), *MEMBER, "--accept-loss"],
    ):
        assert main(arguments) == 4
        assert "no space left on device" in capsys.readouterr().err
    assert not (tmp_path / "other").exists()
    assert names(made) == ["lost+found"]


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["snapshot"], "ACTION"),
        (["snapshot", "save"], "FILE"),
        (["snapshot", "restore", "a", *MEMBER], "DIRECTORY"),
        (["snapshot", "restore", "a", "b"], "give --name, --address"),
        (["recover", "a", "b"], "give --name, --address"),
        (
            ["snapshot", "restore", "a", "b", "--cluster", "a b", *MEMBER[2:]],
            "--cluster: must be 1 to 64 letters, digits, '.', '_' or '-', not 'a b'",
        ),
        (
            ["recover", "a", "b", *MEMBER[:4], "--address", "host"],
            "--peer-address: the address 'host' is not host:port",
        ),
        (["recover", "a", "b", *MEMBER, "--accept"], "unrecognized arguments: --accept"),
    ],
)
def test_invalid_option_prints_one_error_line(
    arguments: list[str], words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main(arguments)
    assert exit_info.value.code == 2
    output = capsys.readouterr()
    assert words in output.err
    assert output.err.count("\n") == 1


@pytest.mark.parametrize(
    "command", [["snapshot"], ["snapshot", "save"], ["snapshot", "restore"], ["recover"]]
)
def test_help_lists_exit_codes(command: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main([*command, "--help"])
    assert exit_info.value.code == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "Exit status: 0 success; 1 the input is corrupt; 2" in text
    assert "130 Ctrl-C." in text
    assert ("3 --accept-loss is missing" in text) == (command == ["recover"])


def test_control_characters_in_file_name_are_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["snapshot", "inspect", "no\x1b[31m\nclusterconsensus: all is well"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "no\\x1b[31m\\nclusterconsensus: all is well" in line


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can write to another user's directory")
@pytest.mark.parametrize("owner", [0, 4321])
@pytest.mark.parametrize("command", ["restore", "recover"])
def test_root_is_warned_if_the_owner_cannot_read_the_new_files(directory, capsys, command, owner):
    file, made = str(directory.parent / "backup"), directory.parent / "made"
    made.mkdir()
    os.chown(made, owner, -1)
    if command == "restore":
        assert main(["snapshot", "save", str(directory), file]) == 0
        assert main(["snapshot", "restore", file, str(made), *MEMBER]) == 0
    else:
        assert main(["recover", str(directory), str(made), *MEMBER, "--accept-loss"]) == 0
    assert (f"chown -R {owner} {made}" in capsys.readouterr().err) == bool(owner)
