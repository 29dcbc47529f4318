"""The wire format of every message: round trips and golden bytes.

A changed golden value breaks compatibility between versions, so new fields must come last and have
a default. ``golden/messages.txt`` has a line for each message type, and one for each shorter form
that an earlier version sends. Never change or remove the latter.
"""

from typing import Any, get_args

import msgspec
import pytest

from clusterconsensus.consensus.messages import (
    Action,
    Message,
    Probe,
    Refusal,
)
from clusterconsensus.consensus.types import (
    Ballot,
    Incarnation,
)
from clusterconsensus.simulation.report.describe import describe
from clusterconsensus.simulation.world.network import kind_of
from tests.consensus.messages import (
    EARLIER,
    EXAMPLES,
    GOLDEN,
)

encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Message).decode


def test_every_message_has_an_example() -> None:
    kinds = {type(message) for message in EXAMPLES}
    assert kinds == set(get_args(Message))
    assert {kind.__name__ for kind in kinds} | set(EARLIER) == set(GOLDEN)


@pytest.mark.parametrize("message", EXAMPLES, ids=lambda message: type(message).__name__)
def test_message_round_trips(message: Message) -> None:
    arrived = decode(encode(message))
    assert arrived == message
    assert type(arrived) is type(message)
    assert describe(arrived)
    assert kind_of(bytes(2) + encode(message)) == type(message).__name__


@pytest.mark.parametrize("message", EXAMPLES, ids=lambda message: type(message).__name__)
def test_message_encoding_matches_golden_bytes(message: Message) -> None:
    golden = GOLDEN[type(message).__name__]
    assert encode(message).hex() == golden
    assert decode(bytes.fromhex(golden)) == message


def test_message_type_tags_are_unique() -> None:
    tags = [msgspec.msgpack.decode(encode(message))[0] for message in EXAMPLES]
    assert len(set(tags)) == len(EXAMPLES)


@pytest.mark.parametrize(
    "data", [b"", b"\x90", b"\x91\x63", b"\xc0", b"\x92\x01\x01", encode(EXAMPLES[0])[:-1]]
)
def test_decoding_invalid_bytes_raises(data: bytes) -> None:
    with pytest.raises(msgspec.MsgspecError):
        decode(data)


def test_maximum_ballot_number_round_trips() -> None:
    message = Probe(Ballot(2**64 - 1, Incarnation("a@d1")), 0)
    assert decode(encode(message)) == message


@pytest.mark.parametrize("name", list(EARLIER))
def test_message_from_earlier_version_is_decoded(name: str) -> None:
    arrived = decode(bytes.fromhex(GOLDEN[name]))
    assert arrived == EARLIER[name]


@pytest.mark.parametrize("name", list(EARLIER))
def test_earlier_version_ignores_new_fields(name: str) -> None:
    """A decoder with fewer fields accepts a message with more."""
    kind, _, count = name.partition(" of ")
    (message,) = (each for each in EXAMPLES if type(each).__name__ == kind)
    fields = [
        (field.name, field.type) for field in msgspec.structs.fields(type(message))[: int(count)]
    ]
    earlier: Any = msgspec.defstruct(
        kind, fields, frozen=True, array_like=True, tag=message.__struct_config__.tag
    )
    arrived = msgspec.msgpack.decode(encode(message), type=earlier)
    assert msgspec.structs.astuple(arrived) == msgspec.structs.astuple(message)[: int(count)]


def test_fields_added_since_earlier_version_have_defaults() -> None:
    """Every field after those that an earlier version sends must have a default and be listed
    here."""
    grown = {name.partition(" of ")[0]: int(name.partition(" of ")[2]) for name in EARLIER}
    for message in EXAMPLES[:20]:
        kind = type(message).__name__
        old, new = msgspec.msgpack.decode(encode(message)), bytes.fromhex(GOLDEN[kind])
        assert old == msgspec.msgpack.decode(new)
        fields = msgspec.structs.fields(type(message))
        for field in fields[grown.get(kind, len(fields)) :]:
            assert not field.required


def test_refusal_and_action_enum_values_are_stable() -> None:
    assert {refusal.name: int(refusal) for refusal in Refusal} == {
        "NONE": 0,
        "LOWER": 1,
        "STICKY": 2,
        "NOT_MEMBER": 3,
        "GAP": 4,
        "NOT_APPENDED": 5,
        "OVERLOADED": 6,
        "COMPACTED": 7,
        "RECOVERING": 8,
        "REMOVED": 9,
        "LOST": 10,
    }
    assert {action.name: int(action) for action in Action} == {
        "ADD": 0,
        "ADD_LEARNER": 1,
        "REMOVE": 2,
        "REPLACE": 3,
        "MOVE": 4,
        "PROMOTE": 5,
        "DEMOTE": 6,
        "PRIORITY": 7,
        "TRANSFER": 8,
        "RESET_CLOCK": 9,
    }
