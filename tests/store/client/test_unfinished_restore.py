"""A client follows a restore before all members are added, but not while its cluster runs."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

from clusterconsensus import NoMasterError, NotAppliedError, OutcomeUnknownError, WrongClusterError
from clusterconsensus.calls import Permission
from clusterconsensus.consensus.lineage import descendant_id
from clusterconsensus.consensus.types import Member
from clusterconsensus.runtime.snapshots.transfers import SnapshotTransfers
from clusterconsensus.storage.backup import save
from clusterconsensus.storage.disaster_recovery import restore
from clusterconsensus.storage.token_floor import TokenJump
from clusterconsensus.store import LeaseLostError
from clusterconsensus.transport import client_protocol
from tests.store.client import rig as rigs
from tests.store.client.rig import simulate
from tests.store.virtual import started
from tests.support.patience import until

SILENCE_SECONDS = 10.0
RESTORED = "later calls use the restored"
OTHERS = ["unjoined", "unjoined 0.6.0", "down", "frozen"]


async def start_restored(rig, *, keeps_tokens=False):
    """Restore a backup of ``a`` as the member ``r``, and start ``u``, which waits to be added."""
    await rig.stores["a"].participant.snapshot()
    old_id = rig.stores["a"].participant.status().cluster_id
    disk = rig.disks["a"]
    save(disk, "/data", "/backup")
    restore(
        disk,
        "/backup",
        "/restored",
        cluster="store",
        member=Member("r", "r:1"),
        cluster_id=descendant_id(old_id, "f" * 32),
        disk_id="e" * 32,
        segment_bytes=65536,
        jump=None if keeps_tokens else TokenJump(now=0.0),
    )
    rig.disks["r"] = disk
    await rig.start("r", "ru", directory="/restored")
    await rig.stores["r"].get("ready")
    await rig.start("u", "ru")


async def replace_cluster(rig, client, others, monkeypatch):
    """Lead the address ``b`` to a restored cluster, and ``a`` and ``c`` to none."""

    async def respond_as_released(*arguments):
        reply = await client_protocol.respond(*arguments)
        if reply.status == 503:
            del reply.headers["clusterconsensus-cluster"]
        return reply

    await start_restored(rig)
    if others == "unjoined 0.6.0":
        monkeypatch.setattr(rigs, "respond", respond_as_released)
    client.disturb(lambda exchange: "broken")
    await rig.stop("a")
    client.route = lambda address: "r" if address == "b" else "" if others == "down" else "u"
    client.fault = lambda each: "silent" if (others, each.address) == ("frozen", "u") else None
    return client.now()


async def running(rig, **options):
    await rig.cluster("a")
    client = await rig.client("abc", **options)
    await client.put("k", "old")
    return client


def limit_for(others):
    return 1.0 if others == "unjoined" else 3 * SILENCE_SECONDS


@pytest.mark.slow
@pytest.mark.parametrize("others", OTHERS)
@pytest.mark.parametrize("timeout", [0.5, None, 500])
@pytest.mark.parametrize("call", ["get", "delete"])
def test_calls_move_the_client(others, timeout, call, monkeypatch):
    async def main(rig):
        client = await running(rig)
        began = await replace_cluster(rig, client, others, monkeypatch)
        with pytest.raises(WrongClusterError, match=RESTORED):  # noqa: PT012
            while client.now() - began < limit_for(others):
                with suppress(NotAppliedError, OutcomeUnknownError):
                    await getattr(client, call)("k", timeout=timeout)
        assert client.now() - began < limit_for(others)
        assert await client.get("k") == b"old"
        await client.put("k", "new")
        assert await rig.stores["r"].get("k") == b"new"

    simulate(main)


@pytest.mark.parametrize("others", OTHERS)
def test_watch_alone_moves_the_client(others, monkeypatch):
    async def main(rig):
        client = await running(rig)
        reader = asyncio.create_task(anext(client.watch("k")))
        await asyncio.sleep(1)
        began = await replace_cluster(rig, client, others, monkeypatch)
        with pytest.raises(WrongClusterError, match=RESTORED):
            await reader
        assert client.now() - began < limit_for(others)
        revision = await rig.stores["r"].put("k", "new")
        assert (await anext(client.watch("k", revision=revision)))[0] == revision
        with pytest.raises(WrongClusterError, match=RESTORED):
            await client.get("k")
        assert await client.get("k") == b"new"

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("others", OTHERS)
def test_mirror_shows_the_restored_cluster(others, monkeypatch):
    async def main(rig):
        client = await running(rig)
        async with client.map("m", int).mirror() as mirror:
            began = await replace_cluster(rig, client, others, monkeypatch)
            await rig.stores["r"].map("m", int).set("k", 7)
            await until(lambda: mirror.get("k") == 7)
            assert client.now() - began < limit_for(others) + 1

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("others", OTHERS)
def test_holder_and_waiter_learn_of_the_restore_long_before_their_ttl(others, monkeypatch):
    async def hold(client):
        async with client.lock("l", ttl=300):
            await asyncio.Future()

    async def main(rig):
        client = await running(rig)
        holder, waiter = [await started(hold(client)) for _ in range(2)]
        await asyncio.sleep(1)
        began = await replace_cluster(rig, client, others, monkeypatch)
        with pytest.raises(LeaseLostError, match="restored"):
            await holder
        with pytest.raises(WrongClusterError, match=RESTORED):
            await waiter
        assert client.now() - began < limit_for(others) + 5

    simulate(main)


@pytest.mark.slow
def test_many_concurrent_calls_fail_together_and_write_nothing(monkeypatch):
    async def main(rig):
        client = await running(rig)
        await replace_cluster(rig, client, "unjoined", monkeypatch)
        puts = (client.put("k", "new") for _ in range(1100))
        errors = await asyncio.gather(*puts, return_exceptions=True)
        assert set(map(type, errors)) == {WrongClusterError}
        assert await client.get("k") == b"old"

    simulate(main)


@pytest.mark.parametrize("keeps_tokens", [False, True])
def test_loop_ends_if_a_restore_is_undone_or_keeps_its_tokens(keeps_tokens):
    async def main(rig):
        await rig.cluster("a")
        await start_restored(rig, keeps_tokens=keeps_tokens)
        before, after = "ar" if keeps_tokens else "ra"
        client = await rig.client(before)
        worker = await started(client.queue("q").run(print))
        client.route = lambda address: after
        client.disturb(lambda exchange: "broken")
        client.fault = lambda exchange: None
        with pytest.raises(WrongClusterError, match="create a new client"):
            await asyncio.wait_for(worker, 5)

    simulate(main)


@pytest.mark.slow
def test_loop_outlasts_a_restored_member_that_has_no_snapshot_yet(monkeypatch):
    def keep_late(*arguments):
        asyncio.get_running_loop().call_later(3, keep, *arguments)

    async def main(rig):
        client, handled = await running(rig), asyncio.Queue()
        await replace_cluster(rig, client, "unjoined", monkeypatch)
        client.route = lambda address: "u"
        worker = await started(client.queue("q").run(handled.put))
        await rig.stores["r"].participant.add_participant(Member("u", "u:1"), timeout=60)
        assert not worker.done(), worker.exception()
        await rig.stores["r"].queue("q").put("job")
        await handled.get()
        worker.cancel()
        await asyncio.wait([worker])

    keep = SnapshotTransfers.keep_chunk
    monkeypatch.setattr(SnapshotTransfers, "keep_chunk", keep_late)
    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("why", ["pinned", "unrelated"])
def test_client_that_must_not_move_reports_the_wrong_cluster(why, monkeypatch):
    async def main(rig):
        [store] = await rig.cluster("a")
        id = store.participant.status().cluster_id if why == "pinned" else None
        client = await rig.client("abc", cluster_id=id)
        await client.get("k")
        await replace_cluster(rig, client, "unjoined", monkeypatch)
        if why == "unrelated":
            await rig.cluster("x")
            client.route = lambda address: "x" if address == "b" else "u"
        for _ in range(2):
            with pytest.raises(WrongClusterError, match="create a new client"):
                await client.get("k")

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("outage", ["no majority", "starting", "down briefly"])
def test_client_stays_with_a_cluster_that_still_runs_beside_a_restored_copy(outage, monkeypatch):
    async def main(rig):
        store, *_ = await rig.cluster("axy")
        client = await rig.client("abc")
        await client.put("k", "old")
        await start_restored(rig)
        reader = asyncio.create_task(anext(client.watch("w")))
        await asyncio.sleep(1)
        routes = {"a": "a", "b": "r", "c": "u"}
        client.route = routes.get
        with monkeypatch.context() as patch:
            if outage == "no majority":
                rig.isolate("a")
            elif outage == "starting":
                patch.setattr(store.participant.client_access, "driver", lambda: None)
            else:
                del routes["a"]
            client.disturb(lambda exchange: "broken")
            client.fault = lambda exchange: None
            write = asyncio.create_task(client.put("k", "new", timeout=100))
            if outage == "down briefly":
                await asyncio.sleep(SILENCE_SECONDS - 1)
            else:
                await asyncio.sleep(5)
                for timeout in (0.5, 15):
                    with pytest.raises((NoMasterError, OutcomeUnknownError)):
                        await client.put("other", "", timeout=timeout)
        routes["a"], rig.network.cuts = "a", set()
        await write
        revision = await client.put("w", "")
        assert (await reader)[0] == revision
        assert (await store.get("k"), await rig.stores["r"].get("k")) == (b"new", b"old")

    simulate(main)


def test_impatient_write_does_not_leave_a_slow_cluster():
    async def main(rig):
        client = await running(rig)
        await start_restored(rig)
        client.route = {"a": "a", "b": "r", "c": "u"}.get
        client.delay = lambda exchange: 2.0 if exchange.address == "a" else 0.0
        for _ in range(3):
            with pytest.raises(OutcomeUnknownError):
                await client.put("k", "new", timeout=0.5)
        assert await client.get("k") == b"new"

    simulate(main)


async def beside_stray_copy(rig, **options):
    """Return a client whose address ``a`` is its live cluster, and the others a restored copy."""
    client = await running(rig, **options)
    await start_restored(rig)
    await client.put("k", "current")
    client.route = {"a": "a", "b": "r", "c": "u"}.get
    return client


async def read_during_pause(client, seconds, fault="silent"):
    client.disturb(lambda exchange: fault if exchange.address == "a" else None)
    with pytest.raises(NotAppliedError):
        await client.get("k", timeout=1)
    await asyncio.sleep(seconds - 1)
    client.fault = lambda exchange: None


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["silent", "broken"])
@pytest.mark.parametrize("seconds", [1, 8])
def test_short_reads_during_separate_pauses_do_not_move_the_client(seconds, fault):
    async def main(rig):
        client = await beside_stray_copy(rig)
        for _ in range(3):
            await read_during_pause(client, seconds, fault)
            await asyncio.sleep(60)
            assert not client.open
        assert await client.get("k") == b"current"

    simulate(main)


@pytest.mark.slow
def test_pause_of_the_client_itself_does_not_count_as_silence():
    async def main(rig):
        client = await beside_stray_copy(rig)
        await read_during_pause(client, 2)
        rig.world.now += 60
        await asyncio.sleep(30)
        assert await client.get("k") == b"current"

    simulate(main)


def test_client_stays_if_the_copy_stops_during_the_pause():
    async def main(rig):
        client = await beside_stray_copy(rig)
        reading = await started(read_during_pause(client, 30))
        await asyncio.sleep(5)
        await rig.stop("r")
        await reading
        assert await client.get("k") == b"current"

    simulate(main)


@pytest.mark.slow
def test_client_stays_while_only_its_watch_stream_hears_the_cluster():
    async def main(rig):
        client = await beside_stray_copy(rig)
        reader = await started(anext(client.watch("w")))
        client.fault = lambda exchange: "silent" if exchange.address == "a" else None
        with pytest.raises(NotAppliedError):
            await client.get("k", timeout=30)
        revision = await rig.stores["a"].put("w", "")
        assert (await reader)[0] == revision

    simulate(main)


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("others", ["down", "frozen"])
def test_one_short_call_moves_the_client_after_a_real_restore(others, is_cancelled, monkeypatch):
    async def main(rig):
        client = await running(rig)
        await replace_cluster(rig, client, others, monkeypatch)
        with pytest.raises(TimeoutError if is_cancelled else NotAppliedError):
            await asyncio.wait_for(client.get("k", timeout=1), 0.8 if is_cancelled else None)
        await asyncio.sleep(SILENCE_SECONDS)
        with pytest.raises(WrongClusterError, match=RESTORED):
            await client.get("k", timeout=1)
        assert await client.get("k") == b"old"

    simulate(main)


@pytest.mark.slow
def test_client_that_may_not_read_follows_a_restore(monkeypatch):
    async def main(rig):
        client = await running(rig, permissions={Permission.SUBMIT})
        await replace_cluster(rig, client, "down", monkeypatch)
        with pytest.raises(WrongClusterError, match=RESTORED):
            await client.put("k", "new")
        await client.put("k", "new")
        assert await rig.stores["r"].get("k") == b"new"

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["removed", "closed"])
def test_former_member_that_still_responds_does_not_hold_the_client_back(state):
    async def main(rig):
        store, former, _ = await rig.cluster("axy")
        client = await rig.client("abc")
        await client.put("k", "old")
        await start_restored(rig)
        if state == "removed":
            await store.participant.remove_participant("x")
            await asyncio.sleep(5)
        else:
            await former.participant.aclose()
        client.route = {"a": "x", "b": "r", "c": "u"}.get
        with pytest.raises(WrongClusterError, match=RESTORED):
            await client.get("k", timeout=SILENCE_SECONDS + 1)
        assert await client.get("k") == b"old"

    simulate(main)


@pytest.mark.slow
@pytest.mark.parametrize("permission", [Permission.READ, Permission.SUBMIT])
def test_probes_alone_find_a_member_without_a_majority(permission):
    async def main(rig):
        await rig.cluster("axy")
        client = await rig.client("abc", permissions={permission})
        call = partial(client.get if permission is Permission.READ else client.delete, "k")
        await call()
        await start_restored(rig)
        rig.isolate("a")
        client.route = {"b": "r"}.get
        with pytest.raises((NotAppliedError, OutcomeUnknownError)):
            await call(timeout=1)
        await asyncio.sleep(SILENCE_SECONDS - 3)
        client.route = {"a": "a", "b": "r"}.get
        await asyncio.sleep(60)
        rig.network.cuts = set()
        await call()

    simulate(main)


def test_closing_the_client_ends_its_probes():
    async def main(rig):
        client = await beside_stray_copy(rig)
        await read_during_pause(client, 3)
        assert client.open
        await client.aclose()
        assert not client.open
        assert "restore probe" not in [task.get_name() for task in asyncio.all_tasks()]

    simulate(main)
