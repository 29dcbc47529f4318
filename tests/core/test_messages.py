"""The wire format of every message: round trips and golden bytes.

A changed golden value breaks compatibility between versions, so new fields must come last and have
a default. ``golden/messages.txt`` has a line for each message type, and one for each shorter form
that an earlier version sends. Never change or remove the latter.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

from clusterconsensus.consensus.messages import (
    Accept,
    Accepted,
    Action,
    AddMember,
    CallsChecked,
    ChangeMember,
    CheckCalls,
    CloseSession,
    CompareState,
    Condition,
    FormAsk,
    FormTell,
    Group,
    Identify,
    Identity,
    JoinAsk,
    MachineInterface,
    MembershipReply,
    Message,
    OpenClientSession,
    OpenSession,
    Prepare,
    Probe,
    ProbeReply,
    Promise,
    PromisePart,
    PromisePull,
    Quarantine,
    ReadAsk,
    ReadTell,
    RecoverAsk,
    RecoverTell,
    Refusal,
    Regressed,
    Reject,
    SessionOpened,
    SnapshotAck,
    StartParticipation,
    StateMatched,
    StateReport,
    Submit,
    SubmitReply,
    TransferMaster,
)
from clusterconsensus.consensus.types import (
    ZERO,
    Ballot,
    Entry,
    EntryKind,
    Incarnation,
    Member,
    Position,
    SnapshotId,
)
from clusterconsensus.simulation.report.describe import describe

encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Message).decode

BALLOT = Ballot(7, Incarnation("a@d1"))
HIGHER = Ballot(8, Incarnation("b@d2"))
LAST = Position(BALLOT, 41)
ENTRY = Entry(42, BALLOT, int(EntryKind.NOOP), 1.5, b"", 0)
SNAPSHOT = SnapshotId(LAST, 70_000, 0xCAFEBABE)

EXAMPLES: list[Message] = [
    Probe(BALLOT, 3, 40, LAST),
    ProbeReply(BALLOT, Refusal.STICKY, HIGHER, LAST),
    Prepare(BALLOT, 40, LAST, HIGHER),
    Promise(BALLOT, Refusal.NONE, BALLOT, LAST, (ENTRY,), True),
    PromisePull(BALLOT, 42),
    PromisePart(BALLOT, 42, (ENTRY,), False),
    Accept(BALLOT, LAST, (ENTRY,), 41, 5, 2),
    Accepted(BALLOT, 42, 5, 41, 0xDEADBEEF, 2, False, True, 1.5, Condition.DIVERGED, 83, 2**48),
    Reject(BALLOT, Refusal.GAP, BALLOT, 41, 12, 5),
    Submit(9, Group(3, 1, 2, 1, b"\x91\xc4\x03x=1"), b"\x80"),
    SubmitReply(9, Refusal.NONE, (b"1", None)),
    OpenSession(77),
    SessionOpened(77, 3),
    ReadAsk(4, True, BALLOT, 41),
    ReadTell(4, True, 41, 40, 0xDEADBEEF),
    AddMember(6, "d", "d:1"),
    MembershipReply(6, "no", True),
    Identify(6),
    Identity(6, "c1"),
    Quarantine(BALLOT, 41, 1, 2, "orders"),
    StartParticipation(BALLOT, SNAPSHOT, 65_536, b"piece", 0x12345678),
    SnapshotAck(BALLOT, SNAPSHOT, 65_541, 12),
    RecoverAsk(2**53 - 1),
    RecoverTell(BALLOT, 2**53 - 1, 41),
    TransferMaster(BALLOT, 41),
    ChangeMember(6, Action.PRIORITY, "d", "d:1", 3, True),
    JoinAsk(6, "d", "d:1", True, 3),
    Regressed(BALLOT, Position(BALLOT, 41)),
    OpenClientSession("till-7", 77, 2**52 - 1),
    CloseSession(3),
    FormAsk(77, True),
    MachineInterface(b"\x80", True),
    FormTell(77, "c1", 3, "f0", True, (Member("a", "a:1"), Member("b", "b:1"))),
    CompareState(BALLOT, 8, 41, True),
    StateReport(BALLOT, 8, 0xDEADBEEF, 83, b"\x81\xa1x\x01"),
    StateMatched(BALLOT, 41, 83, 2**48),
    CheckCalls(8, b"\x91\xc4\x03x=1", b"\x80"),
    CallsChecked(8, (0, 2), ("no method 'x'",)),
]

EARLIER: dict[str, Message] = {
    "Accepted of 8": Accepted(BALLOT, 42, 5, 41, 0xDEADBEEF, 2, True, True),
    "Accepted of 9": Accepted(BALLOT, 42, 5, 41, 0xDEADBEEF, 2, False, True, 1.5),
    "Submit of 2": Submit(9, Group(3, 1, 2, 1, b"\x91\xc4\x03x=1")),
    "ReadTell of 3": ReadTell(4, True, 41),
    "Quarantine of 4": Quarantine(BALLOT, 41, 1, 2),
    "ReadAsk of 2": ReadAsk(4, True, ZERO, 0),
    "OpenClientSession of 2": OpenClientSession("till-7", 77, 0),
}
"""Messages of earlier versions, as this version decodes them."""


def golden_lines() -> dict[str, str]:
    lines = (Path(__file__).parent / "golden" / "messages.txt").read_text().splitlines()
    pairs = (line.split(": ") for line in lines if line and not line.startswith("#"))
    return {name: data for name, data in pairs if name}


GOLDEN = golden_lines()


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


@pytest.mark.parametrize("message", EXAMPLES, ids=lambda message: type(message).__name__)
def test_message_encoding_matches_golden_bytes(message: Message) -> None:
    golden = GOLDEN[type(message).__name__]
    assert encode(message).hex() == golden
    assert decode(bytes.fromhex(golden)) == message


def test_message_type_tags_are_unique() -> None:
    tags = [encode(message)[1] for message in EXAMPLES]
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
        kind, fields, frozen=True, array_like=True, tag=encode(message)[1]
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
    }
