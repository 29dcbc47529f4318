"""How a new member gets the cells."""

import msgspec
import pytest

from clusterconsensus import InvalidChangeError, MsgpackCodec
from clusterconsensus.machine.cells.cell_state import CellState
from tests.machine.on_cells.depots import IN_PARTS, Depot, form, join, start
from tests.participant.helpers import cluster, run

LARGE = 300
"""This many rows do not fit into the log's first entry."""


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["tcp", "http", "grpc"])
def test_members_join_from_a_log_with_parts_and_from_a_snapshot(tmp_path, transport):
    async def main():
        async with cluster(tmp_path, settings=IN_PARTS) as held:
            founder = await form(held, "abc", transport, rows=40)
            await held.stop("c")
            await founder.call(Depot.rewrite)
            late = await start(held, "c", transport)
            assert await late.read(Depot.content) == await founder.read(Depot.content)
            assert late.status().first_sequence == 1
            newcomer = await join(held, "d", transport)
            await founder.transfer_master("d")
            await founder.call(Depot.rewrite)
            content = await founder.read(Depot.content)
            assert len(content[0]) == 40
            assert await newcomer.read(Depot.content) == content
            assert newcomer.status().first_sequence > 1

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("rows", [3, LARGE])
@pytest.mark.parametrize("source", ["state", "snapshot"])
def test_initial_rows_reach_a_new_member_and_survive_a_restart(tmp_path, rows, source):
    async def main():
        filled = Depot(rows)
        content = filled.content()
        async with cluster(
            tmp_path, settings=msgspec.structs.replace(IN_PARTS, snapshot_on_close=False)
        ) as held:
            if source == "state":
                await (await held.start("a", state=filled)).init_master()
            else:
                await (await start(held, "a", rows=1)).init_master(
                    b"".join(CellState(filled, MsgpackCodec()).snapshot())
                )
            await start(held, "b", rows=2)
            await held["a"].add_participant(held.member("b"))
            for name in "ab":
                assert await held[name].read(Depot.content) == content
            await held["b"].call(Depot.extend, 0)
            content[0][0] += b"."
            for name in "ba":
                await held.stop(name)
                assert await (await start(held, name, rows=5)).read(Depot.content) == content

    run(main())


@pytest.mark.slow
def test_invalid_initial_snapshot_is_refused_and_the_passed_state_is_kept(tmp_path):
    async def main():
        async with cluster(tmp_path) as held:
            member = await start(held, "a", rows=2)
            with pytest.raises(InvalidChangeError, match="failed to install"):
                await member.init_master(b"no snapshot")
            await member.init_master()
            assert len((await (await join(held, "b")).read(Depot.content))[0]) == 2

    run(main())
