"""A cell that has changed in one member's memory is repaired, and is never saved or passed on."""

import asyncio

import msgspec
import pytest

from clusterconsensus import SnapshotError, StateFailedError
from clusterconsensus.machine.cells.engine import Engine
from tests.machine.on_cells.depots import IN_PARTS, Depot, form, start
from tests.participant.helpers import cluster, run
from tests.support.patience import until

QUICK = msgspec.structs.replace(IN_PARTS, election_timeout_seconds=0.3)
"""Members compare their cells every five election timeouts."""


def engine_of(member):
    return member._driver.parts.applier.cells.engine


def corrupt(owner, text):
    """Change the only cell of an engine or a fork that has some text."""
    store = owner.replica.store
    [(cells, key)] = [
        (section.cells, key)
        for section in store.values()
        for key, cell in section.cells.items()
        if text.encode() in cell
    ]
    cells[key] = cells[key].replace(text.encode(), b"?" * len(text))


@pytest.mark.slow
@pytest.mark.parametrize(("is_master", "transport"), [(False, "http"), (True, "grpc")])
def test_comparison_repairs_a_corrupt_copy(tmp_path, caplog, is_master, transport):
    async def main():
        async with cluster(tmp_path, settings=QUICK) as held:
            founder = await form(held, "abc", transport)
            await founder.call(Depot.rewrite)
            note = await founder.call(Depot.note)
            members = held.running.values()
            contents = [await each.read(Depot.content) for each in members]
            await held.has_master()
            victim = next(each for each in members if each.is_master == is_master)
            corrupt(engine_of(victim), note)
            await until(lambda: victim.status().repairs)
            assert "a stored value is corrupt" in victim.status().divergence
            assert [await each.read(Depot.content) for each in members] == contents
            await victim.call(Depot.note)
            assert sum(each.status().repairs for each in members) == 1

    run(main())
    assert "Check the memory of this host" in caplog.text
    for internal in ("CellState", "state_digest", "State.snapshot", "deploy"):
        assert not any(internal in message for message in caplog.messages)


@pytest.mark.essential
def test_master_stops_instead_of_overwriting_a_corrupt_cell(tmp_path, caplog, monkeypatch):
    """The cell is in the fork, where no comparison can find it first."""
    forks = []

    def kept_fork(*arguments, fork=Engine.fork):
        forks.append(fork(*arguments))
        return forks[-1]

    monkeypatch.setattr(Engine, "fork", kept_fork)

    async def main():
        async with cluster(tmp_path, settings=IN_PARTS) as held:
            master = await form(held, "abc")
            note = await master.call(Depot.note)
            corrupt(forks[-1], note)
            later = await held["c"].call(Depot.note)
            with pytest.raises(StateFailedError, match="does not match its checksum"):
                await master.wait_closed()
            await start(held, "a")
            for member in held.running.values():
                assert (await member.read(Depot.content))[1] == [note, later]

    run(main())
    assert "CellState" not in caplog.text


@pytest.mark.slow
def test_only_member_saves_no_corrupt_cell_and_recovers_by_a_restart(tmp_path):
    async def main():
        async with cluster(tmp_path, settings=IN_PARTS) as held:
            member = await form(held, "a")
            note = await member.call(Depot.note)
            corrupt(engine_of(member), note)
            with pytest.raises(SnapshotError, match="restart the only member"):
                await member.snapshot()
            await held.stop("a")
            assert (await (await start(held, "a")).read(Depot.content))[1] == [note]

    run(main())


@pytest.mark.slow
def test_follower_is_repaired_when_a_delta_does_not_fit_its_cell(tmp_path, caplog):
    async def main():
        async with cluster(tmp_path, settings=IN_PARTS) as held:
            master = await form(held, "ab")
            await asyncio.gather(*(master.call(Depot.note) for _ in range(200)))
            _, notes = await held["b"].read(Depot.content)
            corrupt(engine_of(held["b"]), notes[-1])
            notes.append(await master.call(Depot.note))
            await until(lambda: held["b"].status().repairs)
            assert (await held["b"].read(Depot.content))[1] == notes

    run(main())
    assert "CellState" not in caplog.text
