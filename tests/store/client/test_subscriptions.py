"""Neither a member's late frames nor another caller can disturb a remote watch."""

import msgspec

from clusterconsensus.store import Range, wire
from clusterconsensus.store.client.watches import Cursor, Subscriptions
from tests.store.client.rig import simulate, take
from tests.store.virtual import started, stop


def test_repeated_lagging_and_late_frames_are_ignored():
    subscriptions, cursor = Subscriptions(lambda: None), Cursor(Range(b"k", revision=5))
    subscriptions.add(cursor)
    id = cursor.id
    subscriptions.advance(2, id)
    for revision in (4, 5, 5, 6):
        subscriptions.deliver(id, revision, ())
    subscriptions.advance(7, id)
    subscriptions.remove(cursor)
    subscriptions.deliver(id, 9, ())
    assert [revision for (revision, _), _ in cursor.unread] == [5, 6]
    assert cursor.next == 8


def test_only_the_caller_that_opened_a_stream_can_update_it():
    async def main(rig):
        [store], client = await rig.cluster("a"), await rig.client()
        reader = await started(take(client.watch("k"), 1))
        server = store.participant.client_access.service.watches
        [(owner, name)] = server.streams
        update = msgspec.json.encode(wire.WatchRequest(name, False, [], []))
        assert (await server.handle(update, "other")).content == b"false"
        assert (await server.handle(update, owner)).content == b"true"
        await stop(reader)

    simulate(main)
