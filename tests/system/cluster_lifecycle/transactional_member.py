"""A member process with a ``TransactionalState``. It writes numbers, and may kill itself."""

import asyncio
import itertools
import os
import signal
from contextlib import suppress

from clusterconsensus import ConsensusError, Member, Participant, Settings
from tests.runtime.disk_state.databases import LmdbRows, SqliteRows
from tests.system.cluster_lifecycle import upgrade_member

MIGRATED = 10**12
"""The row that the migration to version 2 adds."""
WRITERS = 3
ENGINES = {"sqlite": SqliteRows, "lmdb": LmdbRows}


def make_state(order):
    def die_at(point):
        if order.get("dies_at") == point:
            os.kill(os.getpid(), signal.SIGKILL)

    class First(ENGINES[order["engine"]]):
        survives_power_failure = True

        def open(self, directory):
            super().open(directory)
            self.is_migrated = MIGRATED in self.rows()

        def install(self, snapshot):
            self.calls.append("install")
            rows = list(map(int, snapshot))
            self.replace(rows[: len(rows) // 2])
            self.commit()
            if rows:
                die_at("install")
            self.replace(rows)
            self.is_migrated = MIGRATED in rows

    class Second(First):
        __state_version__ = 2

        def snapshot(self):
            die_at("snapshot")
            return super().snapshot()

        def apply(self, change, context):
            if context.version == 2 and not self.is_migrated:
                self.add(MIGRATED)
                self.is_migrated = True
                die_at("migration")
            return super().apply(change, context)

    return Second() if order.get("version") == 2 else First()


async def main(order):
    async def write(numbers):
        for number in numbers:
            if is_resting.is_set():
                return
            with suppress(ConsensusError):
                place = await participant.submit(number)
                upgrade_member.say(lane=order["id"], number=number, place=place)
                await participant.submit(-number)  # refused
            await asyncio.sleep(0.01)

    async def obey(command):
        match command["do"]:
            case "write":
                numbers = itertools.count(command["first"])
                writers.extend(asyncio.create_task(write(numbers)) for _ in range(WRITERS))
            case "rest":
                is_resting.set()
                await asyncio.gather(*writers)
            case "snapshot":
                await participant.snapshot()
            case "rows":
                return {"result": await participant.read(lambda state: state.rows())}
            case "has_installed":
                return {"result": "install" in participant.state.calls}
        return await upgrade_member.obey(command, participant)

    writers = []
    is_resting = asyncio.Event()
    settings = Settings(
        heartbeat_seconds=0.04,
        election_timeout_seconds=1,
        segment_bytes=65_536,
        submit_timeout_seconds=60,
        read_timeout_seconds=60,
        snapshot_replay_seconds=1000,
    )
    async with Participant(
        cluster="shop",
        member=Member(order["id"], order["address"]),
        members=order["members"],
        state=make_state(order),
        directory=order["directory"],
        settings=settings,
    ) as participant:
        await upgrade_member.serve(obey)


if __name__ == "__main__":
    upgrade_member.launch(main)
