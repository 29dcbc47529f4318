"""A power failure at each file operation of a cluster's beginning (S9, S10).

Every member ends with the preloaded data, and with each change once, although its state outlives
the process, as one on disk does.
"""

import asyncio
import contextlib
import itertools
import logging

import pytest

from clusterconsensus import DirectoryNotEmptyError, Member, Participant
from clusterconsensus.runtime import initial_state
from clusterconsensus.simulation import World
from clusterconsensus.simulation.report.trace import Trace
from clusterconsensus.simulation.world.disk import Disk, PowerFailure
from clusterconsensus.simulation.world.network import Network
from clusterconsensus.verification.deploys import process

NAMES = "ab"


class Notes:
    def __init__(self, text=b""):
        self.text = text

    def apply(self, change, context):
        self.text += change

    def snapshot(self):
        return self.text

    def install(self, snapshot):
        self.text = snapshot.read()


class NotesWithoutSnapshots(Notes):
    """As a founder, it writes a first entry without a state, as releases before 0.12 did."""

    def snapshot(self):
        raise RuntimeError("no snapshots")


def without_list(*, member, members, **options):
    return Participant(member=Member(member, member), **options)


async def take_part(member, is_listed):
    await member.start()
    if is_listed:
        return
    if member.member.id == "a":
        with contextlib.suppress(DirectoryNotEmptyError):
            await member.init_master()
    else:
        await member.join("a", timeout=600)


def read_text(member):
    return member.read(lambda notes: notes.text)


def run_with_failure(victim, operation, data, is_listed, founder=Notes):
    """Return the members' final texts, and whether the power has failed."""
    world = World(operation)
    network = Network(world, world.chance("network"), Trace(None, lambda: world.now))
    disks = {name: Disk() for name in NAMES}
    states = {"a": Notes(data), "b": Notes()}

    def state_of(name):
        """Reuse the object, like a state on disk, unless no snapshot could reset it."""
        return founder() if name == "a" and founder is not Notes else states[name]

    running = {
        name: process.Process(world, network, NAMES, name, disks[name], lambda n=name: state_of(n))
        for name in NAMES
    }
    first = running[victim]
    operations = itertools.count()

    def before(kind, path):
        if next(operations) == operation:
            raise PowerFailure

    async def live(name):
        while True:
            error = await running[name].run(lambda member: take_part(member, is_listed))
            assert error is None
            await running[name].ended
            running[name] = running[name].successor(running[name].version)

    async def texts_of_all():
        """Read from each member, which waits until the cluster has formed."""
        texts = []
        for name in NAMES:
            while not isinstance(text := await running[name].run(read_text), bytes):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            texts.append(text)
        return texts

    async def main():
        disks[victim].before = before
        lives = [asyncio.ensure_future(live(name)) for name in NAMES]
        assert await texts_of_all() == [data, data]
        caller = running["b" if victim == "a" else "a"]
        assert await caller.run(lambda member: member.submit(b"!", timeout=60)) is None
        await texts_of_all()
        has_failed = first.ended.done()
        disks[victim].before = None
        for each in running.values():
            each.crash()
        texts = await texts_of_all()
        for life in lives:
            life.cancel()
        return texts, has_failed

    try:
        return world.run(main(), until=120)
    finally:
        for each in running.values():
            each.crash()
        world.close()


@pytest.mark.slow
@pytest.mark.parametrize("victim", NAMES)
@pytest.mark.parametrize("data", [b"small", b"too large for the entry"], ids=["small", "large"])
@pytest.mark.parametrize("is_listed", [True, False], ids=["listed", "init_master"])
def test_power_failure_at_each_operation_keeps_the_data(
    victim, data, is_listed, monkeypatch, caplog
):
    caplog.set_level(logging.CRITICAL, "clusterconsensus")
    monkeypatch.setattr(initial_state, "MAX_ENTRY_BYTES", 10)
    if not is_listed:
        monkeypatch.setattr(process, "Participant", without_list)
    for operation in itertools.count():
        texts, has_failed = run_with_failure(victim, operation, data, is_listed)
        assert texts == [data + b"!"] * len(NAMES), f"after a failure at operation {operation}"
        if not has_failed:
            break
    assert operation > 20


@pytest.mark.parametrize("seed", [0, 1, 2])
def test_own_initial_state_survives_a_power_failure(seed):
    """Only a first entry without a state makes a restart read ``initial.snap``."""
    operation = 1000 + seed  # never reached, so the power fails only at the end
    texts, _ = run_with_failure("b", operation, b"", is_listed=True, founder=NotesWithoutSnapshots)
    assert texts == [b"!", b"!"]
