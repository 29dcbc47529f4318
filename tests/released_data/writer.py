"""Runs with a release's source: fills a cluster of three of each kind, and is killed with them.

Its arguments are the folder and the release's minor. Each cluster has a log after a snapshot.
"""

import asyncio
import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import clusterconsensus
from clusterconsensus import ApplyError, Member, Participant, Settings, TcpTransport
from clusterconsensus.storage.backup import save
from clusterconsensus.storage.files import RealFiles
from tests.harness.commands import process_output
from tests.harness.ports import Ports
from tests.released_data import states
from tests.support.patience import until

HOUR = 3600


class Cluster:
    def __init__(self, folder, kind, minor, ports):
        self.folder = folder / kind
        self.kind = kind
        self.minor = minor
        self.addresses = {name: ports.take() for name in "abc"}
        self.expected = {"addresses": self.addresses}
        self.members = {}
        self.folder.mkdir()

    def options(self, name):
        archive = {"archive_bytes": 2**28} if self.minor >= 15 and self.kind == "class" else {}
        settings = Settings(segment_bytes=65_536, **archive)
        return {"directory": str(self.folder / name), "settings": settings}

    async def start(self, make_state, **options):
        for name, address in self.addresses.items():
            if self.minor >= 3:
                options |= {"member": name, "members": self.addresses}
            else:
                options |= {"member": Member(name, address), "transport": TcpTransport(address)}
            state = make_state()
            member = Participant(cluster="shop", state=state, **options, **self.options(name))
            self.members[name] = member
        await asyncio.gather(*(member.__aenter__() for member in self.members.values()))
        if self.minor < 3:
            await self.members["a"].init_master()
            for name in "bc":
                await self.members["a"].add_participant(Member(name, self.addresses[name]))
        return self.members["a"]

    async def stop(self, names):
        for name in names:
            await self.members.pop(name).__aexit__(None, None, None)

    async def settle(self):
        for member in self.members.values():
            await member.read(lambda state: None)

    async def snapshot(self):
        await self.settle()
        for member in self.members.values():
            await member.snapshot()

    async def back_up(self):
        """Make a backup with all changes so far. A later entry marks them as committed on disk."""
        await self.members["a"].open_session("backup")
        await self.settle()
        save(RealFiles(), str(self.folder / "a"), str(self.folder / "backup"))


async def fill_custom(cluster):
    member = await cluster.start(states.Notes)
    session = await member.open_session("till")
    for number in (1, 2):
        await member.submit({"note": [number, 1.5, None, "ü"]})
        await member.submit_all(["first", "second"])
        with contextlib.suppress(ApplyError):
            await member.submit("refused")
        results = await member.submit_in_session(session, number, ["once"])
        if number == 1:
            await cluster.snapshot()
    cluster.expected["request"] = [session, 2, results]
    return await member.read(states.Notes.content)


async def fill_ledger(cluster):
    member = await cluster.start(states.ledger_class(cluster.kind))
    for amount in range(1, 11):
        await member.submit(amount)
        if amount == 5:
            await cluster.snapshot()
    await cluster.settle()
    await cluster.stop("c")  # only a clean stop leaves a bookmark in the directory
    return await member.read(lambda ledger: ledger.content())


async def fill_class(cluster):
    minor = cluster.minor

    async def charge(key, count):
        if len(charged) >= 2:
            await asyncio.Event().wait()  # the other items stay in the outbox
        charged.append(key)
        return True

    async def place(member, numbers):
        for number in numbers:
            await member.submit(["place", [states.order_of(number)], {}])
        await member.submit(["place", [states.order_of(0)], {"customer": "ada"}])
        with contextlib.suppress(ApplyError):
            await member.submit(["place", [{"lines": [], "due": "2030-01-01"}], {}])

    member = await cluster.start(states.shop_class(minor, is_edited=False))
    for first in (0, 3, 6):  # the older snapshots and their log go into the archive
        await place(member, range(first, first + 3))
        await cluster.snapshot()
    await cluster.stop("abc")

    shop = states.shop_class(minor)
    charged = []
    options = {}
    if minor >= 15:
        options["outbox_handlers"] = [clusterconsensus.OutboxHandler(shop.charged, charge)]
    member = await cluster.start(shop, **options)
    await member.read(lambda shop: None)
    await until(lambda: minor < 6 or member.status().state_version == 2)
    await asyncio.sleep(2)  # a release may save the added defaults in a snapshot
    await place(member, range(9, 12))
    await until(lambda: minor < 15 or len(member.state.paid) == 2)
    return await member.read(states.shop_content)


async def fill_bank(cluster):
    from tests.released_data.bank import MOVE, RENAMING, Patch, bank_class, bank_content

    async def dispute(owner, cents):
        return True

    bank = bank_class()
    handlers = [clusterconsensus.OutboxHandler(bank.charged, dispute)]
    member = await cluster.start(bank, outbox_handlers=handlers)
    await member.call(bank.open, "ada", 100)
    await member.call(bank.edit, RENAMING, frozenset([MOVE, Patch()]))
    await cluster.snapshot()
    await member.call(bank.open, "bob", 20)
    await member.call(bank.edit, MOVE, frozenset([RENAMING]))
    await member.submit(["transfer", ["ada", "bob", 2], {}])  # the first calls log the enum
    await member.submit(["transfer", ["ada", "bob", 1], {}])
    with contextlib.suppress(ApplyError):
        await member.submit(["transfer", ["ada", "nobody", 1], {}])
    billed = member.status().applied_sequence + 1
    await member.call(bank.bill, "bob")
    await until(lambda: member.status().applied_sequence > billed)  # the method has raised
    return await member.read(bank_content)


async def fill_forum(cluster):
    from tests.released_data.forum import CHAIN, forum_class, forum_content

    forum = forum_class(is_converted=False)
    member = await cluster.start(forum)
    await member.call(forum.write_all, [(f"post {number}", "ada") for number in range(CHAIN)])
    await member.call(forum.pin, "post 1")
    await member.call(forum.contradict_annotations)
    await cluster.snapshot()
    await member.call(forum.write, "reply", "bob")
    await cluster.settle()
    await cluster.stop("abc")

    forum = forum_class()
    member = await cluster.start(forum)
    await member.read(lambda forum: None)
    await until(lambda: member.status().state_version == 2)
    await asyncio.sleep(2)  # a release may save the new version in a snapshot
    await member.call(forum.write_all, [("spam", ""), ("thanks", "bob"), ("zero", "")])
    with contextlib.suppress(Exception):
        await member.call(forum.write, "thanks", "eve")  # the index is unique
    await member.call(forum.pin, "thanks")
    return await member.read(forum_content)


async def start_stores(cluster):
    from clusterconsensus.store import Store

    stores = [Store(name, members=cluster.addresses, **cluster.options(name)) for name in "abc"]
    await asyncio.gather(*(store.__aenter__() for store in stores))
    cluster.members = {name: store.participant for name, store in zip("abc", stores, strict=True)}
    return stores


async def stop_for_a_while(cluster):
    """Make the key clock differ from the lease clock, which does not count a stop."""
    stores = await start_stores(cluster)
    await stores[0].put("stopped", "soon", ttl=HOUR)
    await until(lambda: stores[0].participant.state.leases.key_clock.term)
    await asyncio.gather(*(store.__aexit__(None, None, None) for store in stores))
    await asyncio.sleep(10)


async def put_models(store, part):
    from tests.released_data.bank import MOVE, RENAMING, Patch, StrictPatch

    await store.map("patches", StrictPatch).set(part, StrictPatch(name="ada"))
    await store.queue(f"{part}-patches", frozenset[Patch]).put(frozenset([RENAMING, MOVE]))


async def log_refused_task(store):
    """Log a task that fits the quota, but not the part of it that new tasks may fill."""
    from clusterconsensus.store import QuotaExceededError
    from clusterconsensus.store.model.operations import SetQuota

    member = store.participant
    quota = member.state.quota_bytes
    await store.put("ballast", bytes(100_000))
    await member.submit(SetQuota(await member.read(lambda state: state.size_bytes) + 5_000))
    with contextlib.suppress(QuotaExceededError):
        await store.queue("full").put("task", with_keys={b"refused": b""}, id_key=b"pointer")
    await member.submit(SetQuota(quota))
    await store.delete("ballast")


async def fill_store(cluster):
    from clusterconsensus.admin import Admin

    if cluster.minor >= 17:
        await stop_for_a_while(cluster)
    store, *_ = await start_stores(cluster)
    for part in ("early", "late"):
        await store.put(f"{part}/text", "ü")
        await store.put(f"{part}/gone", b"\xff\0")
        await store.delete(f"{part}/gone")
        await store.counter("hits").add(3)
        await store.map("prices", int).set(part, len(part))
        await store.lock(part, ttl=HOUR).acquire()
        queue = store.queue(part, ttl=HOUR, max_tries=1)
        for value in ("done", "dead", "held"):
            await queue.put(value)
        async with queue.take():
            pass
        with contextlib.suppress(ZeroDivisionError):
            async with queue.take():
                raise ZeroDivisionError
        HELD.append(queue.take())
        await HELD[-1].__aenter__()
        await queue.put("second")
        await queue.put("first", priority=1)
        if cluster.minor >= 5:
            await store.put(f"{part}/expiring", "soon", ttl=HOUR)
            await queue.put("delayed", delay=HOUR / 2)
        if cluster.minor >= 17:
            await put_models(store, part)
        if part == "early":
            await cluster.snapshot()
    if cluster.minor >= 17:
        await log_refused_task(store)
    if cluster.minor >= 6:
        async with Admin(store.participant, address="127.0.0.1:0") as admin:
            command = [sys.executable, "-m", "tests.released_data.applications", "write"]
            variables = os.environ | {"CLUSTERCONSENSUS_ADDRESS": admin.address}
            order = json.dumps({"minor": cluster.minor})
            ids = await asyncio.to_thread(process_output, [*command, order], env=variables)
            cluster.expected["ids"] = json.loads(ids)
    return await states.store_content(store)


HELD = []
"""The claims of queue entries, which must not be collected."""

FILLERS = {
    "custom": fill_custom,
    "class": fill_class,
    "bank": fill_bank,
    "forum": fill_forum,
    "store": fill_store,
}


async def main(folder, minor):
    ports = Ports()
    clusters = [Cluster(folder, kind, minor, ports) for kind in states.kinds_of(minor)]
    for cluster in sorted(clusters, key=lambda each: each.kind == "store"):  # its leases run out
        cluster.expected["content"] = await FILLERS.get(cluster.kind, fill_ledger)(cluster)
        await cluster.back_up()
    await asyncio.sleep(2)  # members record checkpoints, and commit bookmarks
    for cluster in clusters:
        cluster.expected["time"] = time.time()
        (cluster.folder / "expected.json").write_text(json.dumps(cluster.expected, indent=1))
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), int(sys.argv[2])))
