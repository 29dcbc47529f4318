"""The log that a simulated master keeps for a slow snapshot transfer, under constant writes."""

import asyncio

import pytest

from clusterconsensus import Settings
from clusterconsensus.consensus import log
from clusterconsensus.simulation import Cluster, World

KIB = 1024
CHANGE_BYTES = 2 * KIB
STATE_BYTES = 40 * KIB


class Blob:
    def apply(self, change, context):
        return None

    def snapshot(self):
        return bytes(STATE_BYTES)

    def install(self, snapshot):
        snapshot.read()


@pytest.fixture(autouse=True)
def fine_marks(monkeypatch):
    monkeypatch.setattr(log, "MARK_BYTES", KIB)


def catch_up(disk_seconds=0.0002, **settings):
    """Let a lagging member return during 20 writes per second.

    Return the master's largest log in bytes, the member's installations, and its final lag.
    """
    limits = Settings(
        segment_bytes=64 * KIB,
        snapshot_entries=6,  # an earlier snapshot would go to the last member as it joins
        keep_log_entries=1,
        chunk_bytes=KIB,
        **settings,
    )
    cluster = Cluster(World(1), Blob, limits)

    installs = []
    cluster.on_install = installs.append

    async def main():
        await cluster.found("abc")
        master, _, lagging = cluster.machines.values()
        lagging.kill()
        largest = 0
        for number in range(200):
            if number == 20:
                lagging.start()
            if lagging.participant:
                lagging.disk_seconds = disk_seconds
            await master.ask(lambda participant: participant.submit(bytes(CHANGE_BYTES)))
            await asyncio.sleep(0.05)
            status = master.participant.status()
            largest = max(largest, status.last_sequence - status.first_sequence)
        own = lagging.participant.status()
        lag = status.last_sequence - own.last_sequence
        return largest * CHANGE_BYTES, len(installs), lag

    return cluster.run(main())


@pytest.mark.slow
def test_transfer_within_the_limit_keeps_its_rate_and_its_log():
    largest, installed, lag = catch_up(catch_up_bytes_per_second=6 * KIB)
    assert largest > 200 * KIB
    assert (installed, lag) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 120 * KIB])
def test_transfer_that_the_log_would_outgrow_speeds_up(limit):
    largest, installed, lag = catch_up(catch_up_bytes_per_second=KIB, max_kept_log_bytes=limit)
    assert largest < max(limit, 2 * STATE_BYTES)
    assert (installed, lag) == (1, 0)


@pytest.mark.slow
def test_receiver_that_cannot_keep_up_does_not_make_the_log_grow():
    largest, installed, _ = catch_up(disk_seconds=0.4, max_kept_log_bytes=120 * KIB)
    assert 100 * KIB < largest < 140 * KIB
    assert not installed
