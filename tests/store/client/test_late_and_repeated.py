"""Between clients and members, nothing old replaces something newer, and repetitions are safe."""

import asyncio
from contextlib import aclosing
from unittest.mock import Mock

import msgspec
import pytest

from clusterconsensus.client.connector import ResponseLostError
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.feature_levels import FEATURE_LEVEL, OLDEST_LEVEL
from clusterconsensus.store import wire
from clusterconsensus.store.member.watch_server import _Budget, _Stream
from clusterconsensus.transport.paths import INFO_HEADER, ClusterInfo
from clusterconsensus.transport.responder import BadRequestError
from tests.store.client.rig import simulate, take


def respond(failover, info):
    failover.http.check(
        "a", "read", Mock(status=200, headers={INFO_HEADER.lower(): info.header()}), b""
    )


def test_response_of_a_lagging_member_changes_neither_era_nor_id():
    async def main(rig):
        failover = (await rig.client())._channel.failover
        respond(failover, ClusterInfo("c1", FEATURE_LEVEL, era=7))
        respond(failover, ClusterInfo("", OLDEST_LEVEL))
        assert (failover.cluster.era, failover.cluster.id) == (7, "c1")

    simulate(main)


def test_client_stays_with_the_first_cluster_that_has_responded():
    async def main(rig):
        failover = (await rig.client())._channel.failover
        respond(failover, ClusterInfo("c1", FEATURE_LEVEL))
        with pytest.raises(ResponseLostError, match="another cluster"):
            respond(failover, ClusterInfo("c2", FEATURE_LEVEL, era=7))
        assert (failover.cluster.id, failover.cluster.era) == ("c1", 0)

    simulate(main)


def test_concurrent_and_later_changes_share_the_first_session():
    async def main(rig):
        await rig.cluster("a")
        client = await rig.client()
        session, deadline = client._channel.session, client._channel.deadline(None)
        ids = await asyncio.gather(*(session.ensure_open(deadline) for _ in range(5)))
        assert {*ids, await session.ensure_open(deadline)} == {session.id}
        assert client.sent["session"] == 1

    simulate(main)


@pytest.mark.parametrize("id", [4, 5])
def test_member_refuses_a_watch_id_that_does_not_rise(id):
    async def main(rig):
        [store] = await rig.cluster("a")
        stream = _Stream(store.state.watches, _Budget(), 1)
        await stream.update(wire.WatchRequest("s", True, [(5, b"k", b"", 1)], []))
        with pytest.raises(BadRequestError, match="must increase"):
            await stream.update(wire.WatchRequest("s", False, [(id, b"k", b"", 1)], []))
        stream.close()

    simulate(main)


def test_streams_of_a_member_share_one_heartbeat_task():
    def count():
        return sum(each.get_name() == "watch stream heartbeats" for each in asyncio.all_tasks())

    async def main(rig):
        [store] = await rig.cluster("a")
        revision = await store.put("k", "")
        for _ in range(2):
            one, other = [(await rig.client()).watch("k", revision=revision) for _ in range(2)]
            async with aclosing(one), aclosing(other):
                await take(one, 1)
                await take(other, 1)
                assert count() == 1
            await asyncio.sleep(10)
            assert count() == 0

    simulate(main)


def test_term_of_the_etcd_port_never_falls():
    async def main(rig):
        [store] = await rig.cluster("a")
        backend, status, terms = Backend(store), store.participant.status(), []
        for instance in (9, 3):
            ballot = msgspec.structs.replace(status.ballot, instance=instance)
            changed = msgspec.structs.replace(status, ballot=ballot, promised=ballot)
            store.participant.status = Mock(return_value=changed)
            backend.status(fresh=True)
            terms.append(backend.header().raft_term)
        del store.participant.status
        assert terms == [9, 9]

    simulate(main)
