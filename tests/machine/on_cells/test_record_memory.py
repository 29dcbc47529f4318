"""A record that a master can compute must fit into the same memory when a member applies it."""

import os
import tracemalloc

import msgspec
import pytest

from clusterconsensus import Machine, Table
from clusterconsensus.runtime.execution.fork import Fork
from clusterconsensus.settings import KIB, MIB
from tests.machine.on_cells.depots import NO_ROWS
from tests.participant.helpers import STEADY, cluster, run

TOTAL_BYTES = 8 * MIB


class Blobs(Machine):
    rows: Table[int, bytes] = NO_ROWS

    def fill(self, count: int) -> None:
        for number in range(count):
            self.rows[number] = os.urandom(TOTAL_BYTES // count)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 100])
def test_restart_applies_a_record_in_less_memory_than_its_run_took(tmp_path, monkeypatch, count):
    settings = msgspec.structs.replace(STEADY, snapshot_on_close=False, log_cache_bytes=256 * KIB)
    peaks = []

    def measured(*arguments, unmeasured=Fork.run, **named):
        tracemalloc.start()
        try:
            return unmeasured(*arguments, **named)
        finally:
            peaks.append(tracemalloc.get_traced_memory()[1])
            tracemalloc.stop()

    async def main():
        async with cluster(tmp_path, settings=settings) as held:
            await held.form("a", state=Blobs())
            with monkeypatch.context() as patch:
                patch.setattr(Fork, "run", measured)
                await held["a"].call(Blobs.fill, count)
            await held.stop("a")
            tracemalloc.start()
            try:
                member = await held.start("a", state=Blobs())
                assert await member.read(lambda state: len(state.rows)) == count
                assert tracemalloc.get_traced_memory()[1] < max(peaks)
            finally:
                tracemalloc.stop()

    run(main())
