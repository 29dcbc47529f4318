"""The bounded queue of one peer."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterconsensus.transport.endpoint import Counters
from clusterconsensus.transport.send_queue import MESSAGE_BYTES, SHARE_BYTES, WRITE_BYTES, SendQueue


def filled(limit: int, sizes: list[int]) -> tuple[SendQueue, Counters]:
    counters = Counters()
    queue = SendQueue(limit, counters)
    for index, size in enumerate(sizes):
        queue.add(1, size, (bytes([index % 256]) * size,), float(index))
    return queue, counters


@pytest.mark.slow
@given(st.lists(st.integers(1, 500), min_size=1, max_size=50), st.integers(1, 5_000))
def test_full_queue_keeps_newest_messages_within_limit(sizes: list[int], limit: int) -> None:
    queue, counters = filled(limit, sizes)
    kept = len(queue)
    assert queue.size <= limit or kept == 1
    assert counters.dropped_queue_full == len(sizes) - kept
    expected = b"".join(bytes([i]) * size for i, size in enumerate(sizes))
    content = queue.take()
    assert content == expected[len(expected) - sum(sizes[len(sizes) - kept :]) :]
    assert queue.size == 0
    assert (counters.messages_sent, counters.bytes_sent) == (kept, len(content))


def test_queue_reports_oldest_enqueue_time_per_channel() -> None:
    queue, _ = filled(10 * WRITE_BYTES, [WRITE_BYTES, WRITE_BYTES])
    queue.add(2, 10, (b"x" * 10,), 7.0)
    assert [queue.since(channel) for channel in (1, 2, 3)] == [0.0, 7.0, None]
    queue.take()
    assert queue.since(1) == 1.0
    while queue:
        queue.take()
    assert [queue.since(channel) for channel in (1, 2, 3)] == [None] * 3


def test_control_message_is_not_dropped_from_full_queue() -> None:
    queue, counters = filled(2 * MESSAGE_BYTES + 20, [10])
    queue.add_control(1, b"close")
    for _ in range(3):
        queue.add(2, 10, (b"x" * 10,), 0.0)
    assert counters.dropped_queue_full == 2
    assert queue.take() == bytes(10) + b"close" + b"x" * 10


def test_flooding_channel_does_not_drop_or_starve_other_channels() -> None:
    queue, counters = filled(20 * SHARE_BYTES, [SHARE_BYTES] * 30)
    for channel in (2, 3):
        queue.add(channel, 9, (b"heartbeat",), 0.0)
    queue.add(1, SHARE_BYTES, (b"1" * SHARE_BYTES,), 0.0)
    assert counters.dropped_queue_full == 12
    assert queue.take().find(b"heartbeat" * 2) == SHARE_BYTES
    content = b"".join(iter(queue.take, b""))
    assert len(content) + WRITE_BYTES > 18 * SHARE_BYTES
    assert content.endswith(b"1" * SHARE_BYTES)


def test_writes_are_split_at_message_boundaries() -> None:
    queue, _ = filled(10 * WRITE_BYTES, [WRITE_BYTES, WRITE_BYTES])
    assert len(queue.take()) == WRITE_BYTES
    assert len(queue.take()) == WRITE_BYTES
    assert queue.take() == b""


def test_stale_messages_and_closed_channels_are_dropped() -> None:
    queue, counters = filled(10_000, [1, 1, 1])
    queue.drop_before(2.0)
    assert (len(queue), counters.dropped_stale) == (1, 2)
    queue.add(2, 5, (b"other",), 3.0)
    assert queue.keep({2}) == 1
    assert queue.size == 5 + MESSAGE_BYTES
    assert queue.take() == b"other"
