"""The JSON encoding of messages is stable, and decoding restores the original bytes.

Never change or remove a line of ``golden/messages.txt``, because versions must stay compatible. A
new field must have a default.
"""

import time
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from clusterconsensus.consensus.messages import Accept, Group, Message, Submit
from clusterconsensus.consensus.sessions import CloseSessions, NewSession
from clusterconsensus.consensus.types import (
    Configuration,
    Entry,
    EntryKind,
    Incarnation,
    Seat,
    Standing,
)
from clusterconsensus.transport import envelope
from clusterconsensus.transport.endpoint import Counters
from clusterconsensus.transport.envelope import EnvelopeError, Header
from clusterconsensus.transport.frames import FrameError
from clusterconsensus.transport.http.bodies import BATCH_PATH, Packer, Reader, encode_request
from clusterconsensus.transport.http.json_messages import SHOWN_BYTES, TYPE_NAMES
from tests.consensus.messages import BALLOT, EARLIER, EXAMPLES, LAST
from tests.support.searches import how_many
from tests.transport.http.helpers import golden

HEADER = Header(1, "c1", "a", "d1", "10.0.0.1:7001", "b", "d2")
encode = msgspec.msgpack.encode


def accept(kind: int, payload: bytes) -> Accept:
    return Accept(BALLOT, LAST, (Entry(42, BALLOT, int(kind), 1.5, payload, 7),), 41, 5)


REQUESTS = encode([encode(["apple", -1]), [encode({"x": 1.0}), encode(None)]])
ENTRIES: dict[str, Message] = {
    "changes": accept(EntryKind.CHANGES, encode([Group(3, 1, 2, 2, REQUESTS)])),
    "another codec's changes": accept(
        EntryKind.CHANGES, encode([Group(3, 1, 2, 1, encode([b"\xff\x00"]))])
    ),
    "configuration": accept(
        EntryKind.CONFIG,
        encode(Configuration((Seat("a", "d1", "10.0.0.1:7001", Standing.VOTER),), 3)),
    ),
    "session": accept(EntryKind.SESSION, encode(NewSession(Incarnation("a@d1"), 77))),
    "sessions": accept(EntryKind.SESSION, encode(CloseSessions(((3, 1.5),)))),
    "large": accept(EntryKind.CHANGES, encode([Group(3, 1, 2, 2, bytes(SHOWN_BYTES))])),
    "of a later kind": accept(99, b"?"),
}
MESSAGES = {type(message).__name__: message for message in EXAMPLES} | ENTRIES


def parts(message: Message) -> tuple[bytes, bytes]:
    return envelope.packed(HEADER), encode(message)


def reader(limit: int = 100_000) -> tuple[Reader, Counters]:
    counters = Counters()
    return Reader(limit, counters), counters


def test_every_message_type_has_golden_json() -> None:
    assert set(golden()) - set(EARLIER) == set(MESSAGES)


@pytest.mark.parametrize("name", MESSAGES)
def test_message_matches_golden_json_and_round_trips(name: str) -> None:
    sent = parts(MESSAGES[name])
    word, body = encode_request([Packer().pack(sent)])
    assert word == TYPE_NAMES[type(MESSAGES[name])]
    assert body.decode() == golden()[name]
    (delivery,) = reader()[0].read(word, body)
    assert delivery.data == b"".join(sent)
    assert delivery.type_name == word
    assert delivery.source.id == "a"
    (with_mark,) = reader()[0].read(word, body.decode().encode("utf-8-sig"))
    assert with_mark.data == delivery.data


@pytest.mark.parametrize("name", sorted(EARLIER.keys() & golden().keys()))
def test_json_from_earlier_version_is_decoded(name: str) -> None:
    word = TYPE_NAMES[type(EARLIER[name])]
    (delivery,) = reader()[0].read(word, golden()[name].encode())
    assert delivery.data == b"".join(parts(EARLIER[name]))


plain = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text()
    | st.binary(max_size=9),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.text(max_size=3) | st.integers(0, 9), inner, max_size=3)
    ),
    max_leaves=5,
)


@pytest.mark.slow
@pytest.mark.search
@settings(max_examples=how_many(15, 60), deadline=None)
@given(
    st.lists(plain.map(encode) | st.binary(max_size=9) | st.lists(plain.map(encode), max_size=3))
)
def test_arbitrary_codec_payload_round_trips_through_json(requests: list[Any]) -> None:
    group = Group(3, 1, 2, len(requests), encode(requests))
    messages: list[Message] = [Submit(9, group), accept(EntryKind.CHANGES, encode([group]))]
    packer = Packer()
    word, body = encode_request([packer.pack(parts(message)) for message in messages])
    found = [delivery.data for delivery in reader()[0].read(word, body)]
    assert found == [b"".join(parts(message)) for message in messages]


def test_url_path_determines_message_type() -> None:
    """A handwritten message can therefore omit its type, and fields with defaults."""
    body = (
        b'{"source_id": "x", "source_address": "127.0.0.1:9", "to_id": "a", "message": '
        b'{"ballot": {"instance": 1, "owner": "x@"}, "configuration_seq": 0}}'
    )
    (delivery,) = reader()[0].read("probe", body)
    header, message = envelope.opened(delivery.data)
    assert header == Header(1, "", "x", "", "127.0.0.1:9", "a", "")
    assert message == envelope.decode_message(encode(message))
    with pytest.raises(FrameError, match="invalid body for 'prepare'"):
        reader()[0].read("prepare", body)


def test_invalid_message_is_dropped_without_rest_of_batch() -> None:
    packer = Packer()
    good = parts(EXAMPLES[0])
    _, body = encode_request([packer.pack(good)] * 2)
    one, _, _ = body[1:-1].partition(b',{"version"')
    later = one.replace(b'"probe"', b'"later"')
    large = encode_request([packer.pack(parts(accept(0, bytes(2000))))])[1]
    newer = one.replace(b'"configuration_seq"', b'"unheard_of": 1, "configuration_seq"')
    held, counters = reader(limit=1000)
    found = held.read(BATCH_PATH, b"[%s]" % b",".join((later, large, b"{}", newer)))
    assert [delivery.data for delivery in found] == [b"".join(good)]
    assert counters.fault_malformed == 3


@pytest.mark.parametrize("body", [b"", b"{}", b"[", b"[1", b"\xff", b"[" * 100_000])
def test_batch_body_that_is_not_a_json_list_is_rejected(body: bytes) -> None:
    with pytest.raises(FrameError, match="invalid body for 'messages'"):
        reader()[0].read(BATCH_PATH, body)


@pytest.mark.parametrize("item", [b"1", b"{}", b'{"message":1}', b"[]"])
def test_huge_list_of_invalid_messages_is_rejected_quickly(item: bytes) -> None:
    held, counters = reader()
    body = b"[" + (item + b",") * 1_000_000 + item + b"]"
    begin = time.process_time()
    with pytest.raises(FrameError, match="invalid body for 'messages'"):
        held.read(BATCH_PATH, body)
    assert time.process_time() - begin < 0.5, "one by one they take several seconds"
    assert not counters.fault_malformed


@pytest.mark.parametrize("sent", [(b"",), (b"\x00\x01\xc0", b""), (envelope.packed(HEADER), b"?")])
def test_packing_malformed_message_raises(sent: tuple[bytes, ...]) -> None:
    with pytest.raises(EnvelopeError):
        Packer().pack(sent)
