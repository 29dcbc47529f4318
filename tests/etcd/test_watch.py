"""Watch streams: progress, fragments, invalid watches and cleanup."""

import asyncio
from contextlib import aclosing, asynccontextmanager

import pytest

from clusterconsensus.etcd import watch
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.schema import messages
from clusterconsensus.store.model.operations import Compact, Delete
from tests.etcd.helpers import caller, channel_to, ours
from tests.participant.helpers import run


@asynccontextmanager
async def watching(base, progress_seconds=1000):
    """Yield a store, a function that sends a request, and the responses of the service."""
    queue = asyncio.Queue()

    async def requests():
        while True:
            yield messages.WatchRequest(**await queue.get())

    async with ours(base) as here:
        service = watch.Watches(Backend(here.store), progress_seconds)
        async with aclosing(service.watch(requests())) as responses:
            yield here.store, lambda **request: queue.put_nowait(request), responses
        assert len(here.store.state.watches) == service._budget.used == 0


def test_progress_response_follows_all_earlier_events(tmp_path):
    async def main():
        async with watching(tmp_path) as (store, send, responses):
            await asyncio.gather(*(store.put("k", "") for _ in range(300)))
            for _ in range(2):
                send(create_request={"key": b"k", "start_revision": 1})
            send(progress_request={})
            seen = {0: [], 1: []}
            while (response := await anext(responses)).watch_id != -1:
                seen[response.watch_id] += [event.kv.mod_revision for event in response.events]
                await asyncio.sleep(0)
            assert response.header.revision == 301
            assert seen[0] == seen[1] == list(range(2, 302))

    run(main())


@pytest.mark.parametrize(("seconds", "revisions"), [(0.02, 1000), (1000, 1)])
def test_only_started_watches_with_progress_notify_get_progress(
    tmp_path, monkeypatch, seconds, revisions
):
    monkeypatch.setattr(watch, "PROGRESS_REVISIONS", revisions)
    monkeypatch.setattr(watch, "PROGRESS_CHECK_SECONDS", 0.01)

    async def main():
        async with watching(tmp_path, seconds) as (store, send, responses):
            for options in (
                {},
                {"progress_notify": True, "start_revision": 99},
                {"progress_notify": True, "filters": ["NOPUT"], "key": b"busy"},
            ):
                send(create_request=options)
                assert (await anext(responses)).created
            send(progress_request={})
            for revision in (2, 3):
                await store.put("busy", "")
                response = await anext(responses)
                assert (response.watch_id, response.header.revision) == (2, revision)
                assert not response.events

    run(main())


def test_idle_watch_gets_progress_once_per_period(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "PROGRESS_CHECK_SECONDS", 0.002)

    async def main():
        clock = asyncio.get_running_loop().time
        async with watching(tmp_path, 0.05) as (_, send, responses):
            began = clock()
            send(create_request={"progress_notify": True})
            assert (await anext(responses)).created
            for count in range(1, 4):
                assert not (await anext(responses)).events
                assert clock() - began >= count * 0.045

    run(main())


def test_invalid_and_compacted_watches_leave_the_stream_open(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "WATCHES_BYTES", 200_000)

    async def main():
        async with watching(tmp_path) as (store, send, responses):
            send(create_request={"key": b"k", "watch_id": 7})
            await anext(responses)
            for request, reason in (
                ({"key": bytes(70_000)}, "limit of 65536"),
                ({"key": bytes(100_000)}, "limit of 200000"),
                ({"watch_id": 7}, "duplicate"),
                ({"watch_id": -1}, "reserved"),
                ({"start_revision": -1}, "compacted"),
                ({"filters": [2]}, "NOPUT"),
            ):
                send(create_request=request)
                refusal = await anext(responses)
                assert (refusal.watch_id, refusal.created, refusal.canceled) == (-1, True, True)
                assert reason in refusal.cancel_reason
            await store.put("other", "")
            await store.change(Compact(2))
            send(create_request={"start_revision": 1})
            assert [(await anext(responses)).compact_revision for _ in range(2)] == [0, 2]
            await store.put("k", "v")
            assert (await anext(responses)).events[0].kv.value == b"v"
            send(cancel_request={"watch_id": 7})
            assert (await anext(responses)).canceled

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize(("fragment", "expected"), [(True, [2, 2, 1]), (False, [5])])
def test_large_revision_is_fragmented_only_on_request(tmp_path, fragment, expected):
    async def main():
        async with ours(tmp_path) as here, channel_to(here.address) as channel:
            for key in "abcde":
                await here.store.put(key, bytes(600_000))
            stream = caller(channel, "Watch/Watch", "stream_stream")()
            request = {"key": b"a", "range_end": b"z", "prev_kv": True, "fragment": fragment}
            await stream.write(messages.WatchRequest(create_request=request))
            await stream.read()
            await here.store.change(Delete(b"a", b"z"))
            parts = [await stream.read()]
            while parts[-1].fragment:
                parts.append(await stream.read())
            assert [len(part.events) for part in parts] == expected
            assert b"".join(e.prev_kv.key for part in parts for e in part.events) == b"abcde"

    run(main())
