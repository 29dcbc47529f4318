"""A remote watch's position only moves forward, whatever a member sends."""

from clusterconsensus.store import Range
from clusterconsensus.store.remote.watches import Cursor, Subscriptions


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
