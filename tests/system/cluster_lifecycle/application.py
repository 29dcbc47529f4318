"""A member of a store or of a Machine that runs on this version and on released ones.

It reads commands as lines of JSON, like ``upgrade_member``, and exits when its input ends.
"""

import asyncio
import contextlib
import json
import sys

from msgspec.structs import replace

from clusterconsensus import ApplyError, ConsensusError, Participant, Settings
from clusterconsensus.store import Compare, CompareResult, CompareTarget, Put, Range, Store
from tests.machine.versions import released_version, summary, trade
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.upgrade_member import say

SETTINGS = Settings(
    heartbeat_seconds=0.04,
    election_timeout_seconds=0.4,
    retry_seconds=0.2,
    segment_bytes=65_536,
    submit_timeout_seconds=PATIENCE,
    read_timeout_seconds=PATIENCE,
)
if hasattr(SETTINGS, "snapshot_replay_seconds"):  # the oldest releases lack it
    # On a busy machine, a few calls take long enough to cause a snapshot that no test expects.
    SETTINGS = replace(SETTINGS, snapshot_replay_seconds=PATIENCE)


class StoreApplication:
    def __init__(self, member, **options):
        self.service = Store(member, **options)
        self.participant = self.service.participant

    async def work(self):
        store = self.service
        async with store.lock("till", ttl=3600):
            count = int(await store.get("guarded") or 0) + 1
            await store.put("guarded", str(count))
        await store.counter("rounds").add()
        await store.map("squares", int).set(str(count), count * count)
        for _ in range(2):
            await store.queue("jobs").put(b"\xff")
        async with store.queue("jobs", ttl=3600).take():
            pass
        absent = Compare(b"first", CompareTarget.VERSION, CompareResult.EQUAL, 0)
        await store.transaction([absent], [Put(b"first", b"1")], [Put(b"scratch", b"")])
        await store.delete("scratch")
        with contextlib.suppress(ConsensusError):  # errors are part of the history
            await store.change(Put(b"orphan", b"", lease=12345))

    async def hold(self):
        self.lock = self.service.lock("held", ttl=3600)
        await self.lock.acquire()

    async def rounds(self):
        store = self.service
        return [
            int(await store.get("guarded")),
            await store.counter("rounds").value(),
            len(await store.map("squares", int).items()),
            await store.queue("jobs").size(),
        ]

    async def dump(self):
        names = ("key", "value", "create_revision", "mod_revision", "version", "lease")
        return [
            [repr(getattr(entry, name)) for name in names]
            for revision in (0, 5)
            for entry in (await self.service.ask(Range(b"\0", b"\0", revision=revision))).kvs
        ]


class MachineApplication:
    def __init__(self, member, **options):
        self.app = released_version()
        self.participant = Participant(
            cluster="shop", member=member, state=self.app.Shop(), **options
        )
        self.service = self.participant

    async def work(self):
        await trade(self.participant, self.app)
        await self.submit_invalid()

    async def submit_extra_field(self):
        await self.participant.call(self.app.Shop.place, {"cents": 1, "note": "", "via": "web"})

    async def submit_invalid(self):
        session = await self.participant.open_session(f"careless-{self.participant.member.id}")
        invalid = [["typo", [], {}], ["pay", ["ten", 0], {}], "nonsense"]
        results = await self.participant.submit_in_session(session, 1, invalid)
        assert all(isinstance(result, ApplyError) for result in results)

    async def rounds(self):
        orders, total = await self.dump()
        return [len(orders) / 2, (total - 5) / 8]

    async def dump(self):
        return await self.participant.read(summary)


class DeployedApplication(MachineApplication):
    """The version with the given edits, whose payments return a receipt."""

    def __init__(self, member, edits, **options):
        self.app = released_version(*edits)
        self.participant = self.service = Participant(
            cluster="shop", member=member, state=self.app.Shop(), **options
        )

    async def work(self):
        calls = [self.participant.call(self.app.Shop.pay, 10, 3) for _ in range(5)]
        await self.participant.call(self.app.Shop.place, self.app.Order(7))
        return await asyncio.gather(*calls)

    async def count(self):
        return await self.participant.call(self.app.Shop.count)

    async def omit(self):
        await self.participant.call(self.app.Shop.place, {"cents": 1})
        return await self.participant.read(
            lambda shop: [[each.note, each.regions.copy()] for each in shop.orders]
        )

    async def refuse(self):
        try:
            await self.participant.call(self.app.Shop.refuse)
        except self.app.Short as refusal:
            return refusal.left

    async def lead(self):
        await self.participant.ping_master()
        await self.participant.transfer_master(self.participant.member.id)

    async def dump(self):
        return await self.participant.read(
            lambda shop: [shop.receipts.copy(), shop.total, [each.cents for each in shop.orders]]
        )


APPLICATIONS = {
    "store": StoreApplication,
    "machine": MachineApplication,
    "deployed": DeployedApplication,
}


async def obey(application, command):
    participant = application.participant
    if command == "status":
        status = participant.status()
        return {
            "role": status.role.value,
            "master": "" if status.master is None else status.master.id,
            "level": status.feature_level,
            "diverged": status.diverged,
            "divergences": getattr(status, "divergences", 0),
        }
    if command == "snapshot":
        await participant.snapshot()
        return {}
    return {"result": await getattr(application, command)()}


async def main(order):
    application = APPLICATIONS[order["kind"]](
        order["id"],
        members=order["members"],
        directory=order["directory"],
        settings=replace(SETTINGS, **order.get("settings", {})),
        **order.get("options", {}),
    )
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    async with application.service:
        say(ready=True)
        while line := await reader.readline():
            command = json.loads(line)
            async with asyncio.timeout(PATIENCE):
                say(answer=command["number"], **await obey(application, command["do"]))


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
