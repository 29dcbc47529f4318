"""Backups, recovery and the archive of a log that has records in parts."""

import msgspec
import pytest

from clusterconsensus import cli
from clusterconsensus.admin import Admin
from clusterconsensus.consensus.types import EntryKind
from clusterconsensus.settings import KIB
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.offline import directory_history
from tests.machine.on_cells.depots import IN_PARTS, Depot, command, form, join, start
from tests.participant.helpers import cluster, flip, run

STATE = f"{Depot.__module__}:Depot"


def part_seqs(directory):
    entries = directory_history(RealFiles(), str(directory)).entries()
    return [entry.seq for entry in entries if entry.kind == EntryKind.PART]


async def grow(base, *, snapshot=False):
    """Leave a directory that ends with a record in parts.

    Return the content before and after that record, and its token.
    """
    async with cluster(
        base, settings=msgspec.structs.replace(IN_PARTS, snapshot_on_close=False)
    ) as held:
        member = await form(held, "a", rows=2)
        await member.call(Depot.note)
        if snapshot:
            await member.snapshot()
        before = await member.read(Depot.content)
        token = await member.call(Depot.rewrite)
        return before, await member.read(Depot.content), token


async def check_new_cluster(base, words, content, old_token):
    """Check that the directory which a command creates has some content, and can go on."""
    async with cluster(base / "new", settings=IN_PARTS) as held:
        member = ["--name", "n", "--address", held.member("n").address]
        assert await command(*words, held.directory("n"), *member) == 0
        first = await start(held, "n")
        assert await first.read(Depot.content) == content
        tokens = [await first.call(Depot.rewrite)]
        second = await join(held, "m")
        await first.snapshot()
        await first.transfer_master("m")
        tokens.append(await first.call(Depot.rewrite))
        assert old_token < tokens[0] < tokens[1]
        assert await second.read(Depot.content) == await first.read(Depot.content)


@pytest.mark.slow
@pytest.mark.parametrize("snapshot", [False, True])
def test_backup_of_a_directory_is_verified_and_restored(tmp_path, snapshot, capsys):
    async def main():
        _, after, token = await grow(tmp_path, snapshot=snapshot)
        assert await command("inspect", tmp_path / "a", "--entries") == 0
        assert "part" in capsys.readouterr().out.lower()
        assert await command("snapshot", "save", tmp_path / "a", tmp_path / "backup") == 0
        assert await command("snapshot", "inspect", tmp_path / "backup") == 0
        await check_new_cluster(
            tmp_path, ["snapshot", "restore", tmp_path / "backup"], after, token
        )

    run(main())


@pytest.mark.essential
@pytest.mark.slow_with(index=[1, -1])
@pytest.mark.parametrize("index", [1, 4, -1])
def test_restore_to_a_moment_between_parts_has_nothing_of_that_call(tmp_path, index):
    async def main():
        before, _, token = await grow(tmp_path)
        moment = f"entry:{part_seqs(tmp_path / 'a')[index] + 1}"
        file = tmp_path / "backup"
        assert await command("snapshot", "save", tmp_path / "a", file, "--before", moment) == 0
        await check_new_cluster(tmp_path, ["snapshot", "restore", file], before, token)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--keep-tokens"]])
def test_recovery_of_a_log_that_ends_between_parts_has_nothing_of_that_call(tmp_path, options):
    async def main():
        before, after, token = await grow(tmp_path, snapshot=True)
        [journal] = (tmp_path / "a").glob("journal-*1.log")
        data = journal.read_bytes()
        flip(journal, max(data.find(row) for row in after[0].values()))
        assert 0 < len(part_seqs(tmp_path / "a")) < 8
        assert await command("inspect", tmp_path / "a", "--entries") == 1
        words = ["recover", "--accept-loss", *options, tmp_path / "a"]
        await check_new_cluster(tmp_path, words, before, token - len(options))

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "names"), [("tcp", "a"), ("http", "ab"), ("grpc", "ab")])
def test_backup_from_a_running_member_is_restored(tmp_path, transport, names):
    async def main():
        file = tmp_path / "backup"
        async with cluster(tmp_path, settings=IN_PARTS) as held:
            await form(held, names, transport)
            member = held[names[-1]]
            token = await member.call(Depot.rewrite)
            content = await member.read(Depot.content)
            address = held.ports.take()
            async with Admin(member, address=address):
                assert await command("snapshot", "save", file, "--address", address) == 0
        await check_new_cluster(tmp_path, ["snapshot", "restore", file], content, token)

    run(main())


@pytest.mark.slow
def test_moment_between_parts_is_restored_from_the_archive(tmp_path):
    sizes = {"archive_bytes": 8192 * KIB, "segment_bytes": 64 * KIB, "keep_log_entries": 1}

    async def main():
        file = tmp_path / "backup"
        async with cluster(tmp_path, settings=msgspec.structs.replace(IN_PARTS, **sizes)) as held:
            member = await form(held, "a")
            await member.call(Depot.rewrite)
            content = await member.read(Depot.content)
            moment = member.status().applied_sequence + 4
            for _ in range(6):
                token = await member.call(Depot.rewrite)
                await member.snapshot()
            assert member.status().first_sequence > moment
        assert (
            await command("snapshot", "save", tmp_path / "a", file, "--before", f"entry:{moment}")
            == 0
        )
        await check_new_cluster(tmp_path, ["snapshot", "restore", file], content, token)

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("snapshot", [False, True])
def test_commands_that_repeat_calls_refuse_a_log_of_writes(tmp_path, snapshot, capfd):
    run(grow(tmp_path, snapshot=snapshot))
    directory = str(tmp_path / "a")
    for words in (
        ["history", "calls", directory, "--state", ""],
        ["history", "calls", directory, "--state", STATE],
        ["history", "state", directory, "--state", STATE],
        ["replay", directory, "--state", STATE, "--previous", "."],
    ):
        assert cli.main(words) == 2
        output = capfd.readouterr()
        assert not output.out
        assert "has the writes of a class's calls" in output.err
