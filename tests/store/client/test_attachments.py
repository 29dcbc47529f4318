"""Large values of a submit travel beside its JSON."""

import random

import msgspec
import pytest

from clusterconsensus import InvalidChangeError, calls
from clusterconsensus.runtime.clients.client_handler import ParticipantClientHandler
from clusterconsensus.store import Put
from clusterconsensus.transport import attachments, line_frames
from clusterconsensus.transport.client_protocol import Reply, respond
from clusterconsensus.transport.responder import BadRequestError, Caller
from tests.store.client import rig as rig_module
from tests.store.client.line_rig import line_client
from tests.store.client.rig import simulate
from tests.support.garbage import left_in_cycles

VALUE = random.Random(1).randbytes(100_000)


async def recording_client(rig):
    [store] = await rig.cluster("a")
    client, bodies = await rig.client("a"), []
    await client.put("k", "v")
    client.fault = lambda exchange: bodies.append(exchange.body)
    return client, store, bodies


@pytest.mark.essential
def test_large_values_are_sent_as_they_are_at_any_depth():
    async def main(rig):
        client, store, bodies = await recording_client(rig)
        await client.put("a", VALUE)
        await client.transaction([], [Put(b"b", VALUE[::-1]), Put(b"c", b""), Put(b"d", VALUE)])
        assert [body.count(VALUE) + body.count(VALUE[::-1]) for body in bodies] == [1, 2]
        assert [await store.get(key) for key in "abcd"] == [VALUE, VALUE[::-1], b"", VALUE]

    simulate(main)


@pytest.mark.parametrize("obstacle", ["ignores the type", "refuses the type"])
def test_refused_attachments_are_sent_again_as_json(obstacle, monkeypatch):
    async def respond_to_json(responder, endpoint, headers, body, caller):
        if headers.pop("content-type", None) and obstacle == "refuses the type":
            return Reply(415, {}, b"<h1>Unsupported Media Type</h1>")
        return await respond(responder, endpoint, headers, body, caller)

    async def main(rig):
        client, store, bodies = await recording_client(rig)
        monkeypatch.setattr(rig_module, "respond", respond_to_json)
        await client.put("a", VALUE)
        assert [VALUE in body for body in bodies] == [True, False]
        entry = await store.entry("a")
        assert (entry.value, entry.version) == (VALUE, 1)

    simulate(main)


@pytest.mark.essential
@pytest.mark.parametrize("failure", [500, 200, 429, "broken"])
@pytest.mark.parametrize("is_executed", [False, True])
def test_large_put_takes_effect_once_if_a_middleware_fails(failure, is_executed, monkeypatch):
    async def middleware(responder, endpoint, headers, body, caller):
        if "content-type" not in headers:
            return await respond(responder, endpoint, headers, body, caller)
        if is_executed:
            await respond(responder, endpoint, headers, body, caller)
        return Reply(500 if failure == "broken" else failure, {}, b"Internal Server Error")

    async def main(rig):
        client, store, _ = await recording_client(rig)
        monkeypatch.setattr(rig_module, "respond", middleware)
        if failure == "broken":
            client.fault = lambda exchange: failure if VALUE in exchange.body else None
        await client.put("a", VALUE, timeout=2)
        entry = await store.entry("a")
        assert (entry.value, entry.version) == (VALUE, 1)

    simulate(main)


@pytest.mark.essential
def test_case_and_parameters_of_content_types_are_ignored(monkeypatch):
    async def proxy(responder, endpoint, headers, body, caller):
        headers["content-type"] = headers.get("content-type", "").title() + " ; charset=utf-8"
        reply = await respond(responder, endpoint, headers, body, caller)
        reply.headers["content-type"] = reply.headers["content-type"].title() + "; charset=utf-8"
        return reply

    async def main(rig):
        client, _, bodies = await recording_client(rig)
        monkeypatch.setattr(rig_module, "respond", proxy)
        await client.put("a", VALUE)
        assert len(bodies) == 1
        assert await client.get("a") == VALUE

    simulate(main)


@pytest.mark.essential
def test_large_put_is_freed_without_a_garbage_collection():
    async def main(rig):
        await rig.cluster("a")
        client = await line_client(rig)  # its line refuses the value, and HTTP takes over
        await client.warm_up()
        with left_in_cycles(calls.Submit | attachments.Attachment) as kept:
            await client.put("a", bytes(line_frames.MAX_REQUEST_BYTES))
            await client.get("k")
        assert not kept

    simulate(main)


def test_only_packed_or_typed_changes_get_attachments():
    assert attachments.encode(calls.Submit(changes=[VALUE])) is None
    assert attachments.encode(calls.Submit(changes=[b"small"], packed=True)) is None
    json, attached = attachments.split(
        attachments.encode(sent := calls.Submit(changes=[VALUE], packed=True))
    )
    arrived = msgspec.json.decode(json, type=calls.Submit)
    attachments.attach(arrived, attached)
    assert arrived == sent


@pytest.mark.parametrize("path", [[1], [-1, 2], [0], [0, 0], [0, 3], [0, 2, 0], [0, 1, 0]])
def test_attachment_without_an_empty_place_is_refused(path):
    call = calls.Submit(changes=[["put", "aw==", ""]])
    with pytest.raises(BadRequestError, match="must replace an empty string"):
        attachments.attach(call, [attachments.Attachment(path, b"v")])


def test_corrupt_bodies_raise_only_bad_request():
    rng = random.Random(1)
    valid = msgspec.msgpack.encode([b"{}", [[[0, 2], b"value"], [[1], b"other"]]])
    refused = 0
    for _ in range(2000):
        body = bytearray(valid)
        body[rng.randrange(len(body))] = rng.randrange(256)
        try:
            _, attached = attachments.split(bytes(body))
            attachments.attach(calls.Submit(changes=[["put", "", ""], ""]), attached)
        except BadRequestError:
            refused += 1
    assert 0 < refused < 2000


@pytest.mark.slow
def test_body_with_attachments_is_limited():
    async def main(rig):
        [store] = await rig.cluster("a")
        handler = ParticipantClientHandler(store.participant)
        headers = {"content-type": attachments.MEDIA_TYPE}
        many = [[[0], b""]] * (attachments.MAX_ATTACHMENTS + 1)
        for endpoint, parts, error, text in (
            ("submit", [b"[" * (calls.MAX_NESTED + 1), []], InvalidChangeError, "lists"),
            ("submit", [b"{}", many], BadRequestError, str(attachments.MAX_ATTACHMENTS)),
            ("read", [b"{}", many[:1]], BadRequestError, "in the changes"),
        ):
            with pytest.raises(error, match=text):
                await respond(handler, endpoint, headers, msgspec.msgpack.encode(parts), Caller())

    simulate(main)
