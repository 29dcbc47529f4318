"""Async callbacks of an event handler, and the calls of a ``Machine`` in commit events."""

import asyncio
import copy
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

from clusterconsensus import (
    ApplyError,
    BrokenInvariantError,
    Committed,
    EventHandler,
    Machine,
    MethodCall,
)
from clusterconsensus.runtime import callbacks
from clusterconsensus.runtime.callbacks import Callbacks
from tests.participant.helpers import STEADY, cluster, reader_of, run
from tests.support.patience import until


class Gated(EventHandler):
    """A handler whose async callbacks wait for a gate."""

    def __init__(self):
        self.seen, self.gate = [], asyncio.Event()

    async def on_become_master(self):
        await self.gate.wait()
        self.seen.append("master")

    async def on_commit(self, sequence, changes, results):
        await asyncio.sleep(0)
        self.seen += results

    def on_lose_master(self):
        self.seen.append("lost")


def test_async_and_plain_callbacks_run_in_order_before_the_close_ends(tmp_path):
    async def main():
        handler = Gated()
        async with cluster(tmp_path, "a", handler=handler) as held:
            for _ in range(3):
                await held["a"].submit(["x", 1])
            closing = asyncio.create_task(held.stop("a"))
            await until(lambda: not held.running)
            assert handler.seen == []
            handler.gate.set()
            await closing
        assert handler.seen == ["master", 1, 2, 3, "lost"]

    run(main())


def test_callback_that_closes_its_member_is_not_cancelled(tmp_path):
    class Closing(Gated):
        async def on_commit(self, sequence, changes, results):
            await self.member.aclose()
            self.seen.append("closed")

    async def main():
        handler = Closing()
        handler.gate.set()
        async with cluster(tmp_path, "a", handler=handler) as held:
            handler.member = held["a"]
            await handler.member.submit(["x", 1])
            await handler.member.wait_closed()
        assert handler.seen == ["master", "closed", "lost"]

    run(main())


def test_slow_handler_loses_the_oldest_commits_and_does_not_delay_changes(tmp_path, caplog):
    async def main():
        handler, settings = Gated(), msgspec.structs.replace(STEADY, max_events=3)
        async with cluster(tmp_path, "a", handler=handler, settings=settings) as held:
            for _ in range(10):
                await held["a"].submit(["x", 1])
            handler.gate.set()
            await until(lambda: 10 in handler.seen)
        assert handler.seen == ["master", 8, 9, 10, "lost"]

    run(main())
    assert caplog.text.count("the event handler lags by 3 callbacks (max_events)") == 1


def test_dropped_changes_of_mastership_still_alternate():
    async def main():
        handler, queue = Gated(), Callbacks(3)
        for _ in range(50):
            queue.call(handler.on_become_master)
            queue.call(handler.on_lose_master)
        handler.gate.set()
        await queue.aclose()
        assert handler.seen == ["master", "lost"] * 2

    run(main())


def test_callbacks_continue_after_an_eager_one_that_never_waits():
    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        handler, queue = Gated(), Callbacks(3)
        handler.gate.set()
        queue.call(handler.on_become_master)
        queue.call(handler.on_lose_master)
        await queue.aclose()
        assert handler.seen == ["master", "lost"]

    run(main())


def test_close_cancels_a_callback_that_hangs_and_still_reports_the_loss(tmp_path, monkeypatch):
    monkeypatch.setattr(callbacks, "CLOSE_SECONDS", 0.01)

    async def main():
        handler = Gated()
        async with cluster(tmp_path, "a", handler=handler) as held:
            await held["a"].submit(["x", 1])
        assert handler.seen == ["lost"]

    run(main())


def test_callback_can_submit_and_await_a_cancelled_task(tmp_path):
    class Submitting(Gated):
        async def on_become_master(self):
            await self.member.submit(["x", 7])
            task = asyncio.create_task(self.gate.wait())
            task.cancel()
            await task

    async def main():
        async with cluster(tmp_path) as held:
            handler = Submitting()
            handler.member = await held.start("a", handler=handler)
            await handler.member.init_master()
            await until(lambda: handler.seen == [7])

    run(main())


def test_exception_of_an_async_callback_stops_the_member(tmp_path, caplog):
    class Broken(EventHandler):
        async def on_commit(self, sequence, changes, results):
            raise KeyError("pear")

        async def on_lose_master(self):
            raise KeyError("plum")

    async def main():
        async with cluster(tmp_path, "a", handler=Broken()) as held:
            await held["a"].submit(["x", 1])
            with pytest.raises(BrokenInvariantError, match="handler raised KeyError: 'pear'"):
                await held["a"].wait_closed()

    run(main())
    assert "the event handler failed during shutdown" in caplog.text


@dataclass
class Order:
    item: str


class Shop(Machine):
    notes: Any = None

    def order(self, order: Order, count: int = 1, *, note: Any = None) -> int:
        self.notes = note
        if note is not None:
            note.append("changed by the method")
        return count


def test_commit_gives_the_method_and_its_typed_arguments(tmp_path):
    class Collecting(EventHandler):
        async def on_commit(self, sequence, changes, results):
            handled.extend(changes)

    async def main():
        async with cluster(tmp_path, "a", state=Shop(), handler=Collecting()) as held:
            reader = await reader_of(held["a"], commits=True)
            await held["a"].call(Shop.order, Order("apple"), note=["gift"])
            with pytest.raises(ApplyError):
                await held["a"].submit(["unknown", [], {}])
            await until(lambda: len(reader.of(Committed)) == 2)
        return [change for event in reader.of(Committed) for change in event.changes]

    handled = []
    valid, invalid = run(main())
    assert [each.method for each in handled] == ["order", "_rejected"]
    assert valid.arguments == {"order": Order("apple"), "count": 1, "note": ["gift"]}
    assert (invalid.method, invalid.arguments) == ("_rejected", {})
    assert valid == copy.deepcopy(valid) == ["order", [{"item": "apple"}], {"note": ["gift"]}]
    assert msgspec.json.decode(msgspec.json.encode(valid)) == valid
    match valid:
        case MethodCall("order", {"order": Order(item)}):
            assert item == "apple"
        case _:
            pytest.fail("the pattern does not match")
