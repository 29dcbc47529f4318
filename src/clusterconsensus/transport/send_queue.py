"""A peer's bounded send queue, with fair scheduling between channels.

Each cluster that two processes share has its own channel. Channels are served round-robin, so a
busy cluster delays the others by only a small share of a write, not by its entire backlog.

A full queue drops the *oldest* messages of the fullest channel. Newer messages supersede them (a
later ballot or commit sequence), the receiver's reply reveals gaps so that they are refilled, and
old messages would be rejected anyway. Stale messages to an unreachable peer are dropped for the
same reason. Messages are never truncated.
"""

from collections import deque
from collections.abc import Container

from clusterconsensus.transport.endpoint import Counters

MESSAGE_BYTES = 128
"""The overhead charged per queued message, so that the limit also bounds small messages."""
WRITE_BYTES = 256 * 1024
"""The approximate size of a write that combines queued messages."""
SHARE_BYTES = 32 * 1024
"""The approximate number of bytes taken from one channel before moving to the next."""


class _QueuedFrame:
    """A queued message or channel-close frame."""

    __slots__ = ("cost", "is_message", "parts", "since")

    def __init__(self, cost: int, parts: tuple[bytes, ...], since: float, is_message: bool) -> None:
        self.cost = cost
        self.parts = parts
        self.since = since
        self.is_message = is_message


class _Queue:
    """The queued frames of one channel."""

    __slots__ = ("items", "size")

    def __init__(self) -> None:
        self.items: deque[_QueuedFrame] = deque()
        self.size = 0

    def pop(self) -> _QueuedFrame:
        """Remove and return the oldest frame."""
        item = self.items.popleft()
        self.size -= item.cost
        return item


class SendQueue:
    """The frames queued for one peer: at most ``limit`` bytes, or a single larger message.

    Arguments:
        limit: The capacity. Each message counts with its size plus ``MESSAGE_BYTES``.
        counters: Counts the sent and dropped messages.
    """

    __slots__ = ("_counters", "_limit", "_queues", "size")

    def __init__(self, limit: int, counters: Counters) -> None:
        self.size = 0
        self._limit = limit
        self._counters = counters
        self._queues: dict[int, _Queue] = {}
        """The nonempty queues by channel, in round-robin order."""

    def __len__(self) -> int:
        return sum(len(queue.items) for queue in self._queues.values())

    def __bool__(self) -> bool:
        return bool(self._queues)

    def since(self, channel: int) -> float | None:
        """Return when a channel's oldest queued frame was added, or None if there is none."""
        queue = self._queues.get(channel)
        return None if queue is None else queue.items[0].since

    def add(self, channel: int, size: int, parts: tuple[bytes, ...], now: float) -> int:
        """Queue a message. Return the number of older messages dropped to make room."""
        cost = size + MESSAGE_BYTES
        queue = self._append(channel, _QueuedFrame(cost, parts, now, True))
        dropped = 0
        while self.size > self._limit and self._drop_oldest(queue):
            dropped += 1
        self._counters.dropped_queue_full += dropped
        return dropped

    def add_control(self, channel: int, frame: bytes) -> None:
        """Queue a control frame after the messages of its channel."""
        self._append(channel, _QueuedFrame(0, (frame,), 0.0, False))

    def _append(self, channel: int, item: _QueuedFrame) -> _Queue:
        queue = self._queues.get(channel)
        if queue is None:
            queue = self._queues[channel] = _Queue()
        queue.items.append(item)
        queue.size += item.cost
        self.size += item.cost
        return queue

    def _drop_oldest(self, newest: _Queue) -> bool:
        """Drop the fullest channel's oldest message, but never the one just added to ``newest``."""
        fullest: _Queue | None = None
        for queue in self._queues.values():
            if queue is newest and len(queue.items) == 1:
                continue
            if fullest is None or queue.size > fullest.size:
                fullest = queue
        if fullest is None or not fullest.size:
            return False
        self.size -= fullest.pop().cost
        if not fullest.items:
            self._queues = {key: queue for key, queue in self._queues.items() if queue.items}
        return True

    def take(self) -> bytes:
        """Dequeue frames round-robin and join them for one write. Return ``b""`` if empty."""
        chunks: list[bytes] = []
        gathered = messages = 0
        queues = self._queues
        while queues and gathered < WRITE_BYTES:
            channel = next(iter(queues))
            queue = queues.pop(channel)
            share_end = min(gathered + SHARE_BYTES, WRITE_BYTES)
            while queue.items and gathered < share_end:
                item = queue.pop()
                chunks.extend(item.parts)
                gathered += item.cost
                messages += item.is_message
            if queue.items:
                queues[channel] = queue
        self.size -= gathered
        self._counters.messages_sent += messages
        self._counters.bytes_sent += gathered - messages * MESSAGE_BYTES
        return b"".join(chunks)

    def take_from_next_channel(self) -> tuple[int, list[tuple[bytes, ...]]]:
        """Dequeue one write's worth of frames from the next channel; return its number and them.

        This is for transports that cannot mix channels in one write.
        """
        channel = next(iter(self._queues))
        queue = self._queues.pop(channel)
        frames: list[tuple[bytes, ...]] = []
        gathered = 0
        while queue.items and gathered < WRITE_BYTES:
            item = queue.pop()
            frames.append(item.parts)
            gathered += item.cost
        if queue.items:
            self._queues[channel] = queue
        self.size -= gathered
        self._counters.messages_sent += len(frames)
        self._counters.bytes_sent += gathered - len(frames) * MESSAGE_BYTES
        return channel, frames

    def keep(self, channels: Container[int]) -> int:
        """Drop the frames of all channels not in ``channels``; return the number of messages.

        A new connection would not know those channels.
        """
        dropped = 0
        for channel in [channel for channel in self._queues if channel not in channels]:
            queue = self._queues.pop(channel)
            dropped += sum(item.is_message for item in queue.items)
            self.size -= queue.size
        return dropped

    def drop_before(self, time: float) -> None:
        """Drop the messages queued before ``time``. The queue must hold no control frames."""
        for channel, queue in list(self._queues.items()):
            while queue.items and queue.items[0].since < time:
                self.size -= queue.pop().cost
                self._counters.dropped_stale += 1
            if not queue.items:
                del self._queues[channel]

    def clear(self) -> None:
        """Drop everything."""
        self._queues.clear()
        self.size = 0
