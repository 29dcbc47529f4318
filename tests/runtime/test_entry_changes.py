"""The measure ``entry_changes`` of a running member."""

from msgspec.structs import replace

from tests.participant.helpers import STEADY, cluster, run


def test_batches_that_a_start_replays_are_not_counted_as_changes(tmp_path):
    settings = replace(STEADY, snapshot_on_close=False)

    async def main():
        async with cluster(tmp_path, "a", settings=settings) as held:
            await held["a"].submit_all([["x", 1]] * 50)
            await held.stop("a")
            member = await held.start("a")
            await member.submit(["x", 1])
            assert member.status().measures["entry_changes"].total == 1

    run(main())
