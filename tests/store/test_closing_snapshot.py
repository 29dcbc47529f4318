"""A store abandons a closing snapshot that is too slow for the time that its process has left."""

import itertools
import threading

from clusterconsensus.runtime.snapshots import snapshotter
from clusterconsensus.store.member.state import StoreState
from clusterconsensus.store.model.codec import StoreCodec
from tests.participant.helpers import STEADY, cluster, run


def test_endless_closing_snapshot_of_a_store_is_abandoned(tmp_path, monkeypatch, caplog):
    has_begun = threading.Event()

    def endless(_):
        has_begun.set()
        return itertools.repeat(b"x")

    async def main():
        async with cluster(tmp_path, settings=STEADY) as members:
            await members.form("a", state=StoreState(), codec=StoreCodec())
            applied = members["a"].status().applied_sequence
            with monkeypatch.context() as patch:
                patch.setattr(StoreState, "snapshot", endless)
                patch.setattr(snapshotter, "seconds_until_exit", lambda: 0.0)
                await members.stop("a")
            assert has_begun.is_set()
            restarted = await members.start("a", state=StoreState(), codec=StoreCodec())
            await restarted.read(lambda _: None)
            assert restarted.status().applied_sequence >= applied

    run(main())
    assert "abandoned the closing snapshot" in caplog.text
