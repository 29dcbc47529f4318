"""Watches without a stream: behind a proxy that buffers, or at a bare ``StoreState``.

One long poll covers the smallest range that contains all watches, and the client sorts out the
events. That may transfer events that no watch wants, but takes one connection for any number of
watches. The poll is linearizable, so it fails at a partitioned member.
"""

import math
from bisect import bisect_left
from collections.abc import Mapping
from itertools import groupby

import msgspec

from clusterconsensus import calls
from clusterconsensus.client.connector import ResponseLostError
from clusterconsensus.client.failover import Failover
from clusterconsensus.store.client.json_results import follow_result
from clusterconsensus.store.client.watches import Subscriptions
from clusterconsensus.store.model.errors import CompactedError
from clusterconsensus.store.model.operations import Event, Follow, FollowResult
from clusterconsensus.store.model.validation import key_bounds


async def poll(
    failover: Failover,
    address: str,
    subscriptions: Subscriptions,
    seconds: float,
    patience_seconds: float,
) -> None:
    """Make one long poll for all watches, and deliver to each the events in its range.

    The member waits up to ``seconds`` for events, and may take ``patience_seconds`` longer to
    respond. The errors are those of ``HttpSender.post``.
    """
    subscriptions.remove_abandoned()
    # A member keeps no watches between polls, so it needs no notice of removed ones.
    subscriptions.removed.clear()
    cursors = dict(subscriptions.active)
    if not cursors:
        return
    # One request covers the smallest range that contains all watches, from the oldest revision that
    # any needs. A watch's bounds are its first key and its end, which is None if it is open.
    bounds = {id: key_bounds(cursor.keys) for id, cursor in cursors.items()}
    starts, ends = zip(*bounds.values(), strict=True)
    oldest_revision = min(cursor.next for cursor in cursors.values())
    last_end = b"\0" if None in ends else max(ends)  # b"\0" means all later keys
    follow = Follow(min(starts), last_end, oldest_revision, seconds)
    request = msgspec.json.encode(calls.Read(question=follow))
    try:
        answer = await failover.http.post(
            address,
            "read",
            headers={},
            body=request,
            seconds=seconds + patience_seconds,
            deadline=math.inf,
        )
    except CompactedError as error:
        # Only the watches at the oldest revision are known to have lost their history.
        for cursor in cursors.values():
            if cursor.next == oldest_revision:
                subscriptions.end(cursor, error)
        return
    try:
        result = follow_result(msgspec.json.decode(answer.body))
    except (msgspec.MsgspecError, LookupError, TypeError, ValueError) as error:
        raise ResponseLostError(f"the response is not from a member: {error!r}") from None
    _deliver_by_range(result, bounds, subscriptions)
    # The watches of this poll now have all events before ``result.next``. Ids only grow, so a watch
    # that was added during the poll has a higher one.
    subscriptions.advance(revision=result.next - 1, last_id=max(cursors))


def _deliver_by_range(
    result: FollowResult,
    bounds: Mapping[int, tuple[bytes, bytes | None]],
    subscriptions: Subscriptions,
) -> None:
    """Deliver to each watch the events of a poll whose keys are in its range, revision by revision.

    ``bounds`` holds, by a watch's id, its first key and its end, which is None if it is open.
    """
    revisions: list[int] = []  # the revision of each item of ``events``
    events: list[Event] = []
    for revision, its_events in result.revisions:
        revisions += [revision] * len(its_events)
        events += its_events
    if not events:
        return
    # With the events' indexes sorted by key, bisection finds those of each watch.
    indexes_by_key = sorted(range(len(events)), key=lambda index: events[index].kv.key)
    sorted_keys = [events[index].kv.key for index in indexes_by_key]
    for id, (start, end) in bounds.items():
        low = bisect_left(sorted_keys, start)
        high = None if end is None else bisect_left(sorted_keys, end)
        matches = sorted(indexes_by_key[low:high])  # back in the order in which they happened
        for revision, indexes in groupby(matches, lambda index: revisions[index]):
            subscriptions.deliver(id, revision, tuple(events[index] for index in indexes))
