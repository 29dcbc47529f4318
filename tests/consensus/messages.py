"""An example of every message, and its recorded encoding."""

from __future__ import annotations

from pathlib import Path

from clusterconsensus.consensus.messages import (
    Accept,
    Accepted,
    Acknowledged,
    Action,
    AddMember,
    Build,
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
    MembershipReply,
    Message,
    OpenClientSession,
    OpenSession,
    OutOfMemory,
    Prepare,
    Probe,
    ProbeReply,
    Promise,
    PromisePart,
    PromisePull,
    Quarantine,
    Raised,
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

BALLOT = Ballot(7, Incarnation("a@d1"))
HIGHER = Ballot(8, Incarnation("b@d2"))
LAST = Position(BALLOT, 41)
ENTRY = Entry(42, BALLOT, int(EntryKind.NOOP), 1.5, b"", 0)
SNAPSHOT = SnapshotId(LAST, 70_000, 0xCAFEBABE)
BUILD = Build(3, 2, 0xCAFE, True, False)
ACKNOWLEDGED = Acknowledged(40, True, 0xFEED, 2**48, BUILD)

EXAMPLES: list[Message] = [
    Probe(BALLOT, 3, 40, LAST),
    ProbeReply(BALLOT, Refusal.STICKY, HIGHER, LAST),
    Prepare(BALLOT, 40, LAST, HIGHER),
    Promise(BALLOT, Refusal.NONE, BALLOT, LAST, (ENTRY,), True, 2.5, ACKNOWLEDGED),
    PromisePull(BALLOT, 42),
    PromisePart(BALLOT, 42, (ENTRY,), False),
    Accept(BALLOT, LAST, (ENTRY,), 41, 5, 2, ACKNOWLEDGED, ("c",)),
    Accepted(
        BALLOT,
        42,
        5,
        41,
        0xDEADBEEF,
        2,
        False,
        True,
        1.5,
        Condition.DIVERGED,
        83,
        2**48,
        2.5,
        BUILD,
        True,
        "0.17.0",
    ),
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
    Quarantine(BALLOT, 41, 1, 2, "orders", 39, (Raised(40, "OSError", "full", True),)),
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
    FormTell(77, "c1", 3, "f0", True, (Member("a", "a:1"), Member("b", "b:1"))),
    CompareState(BALLOT, 8, 41, True, (0, 7)),
    StateReport(BALLOT, 8, 0xDEADBEEF, 83, b"\x81\xa1x\x01"),
    StateMatched(BALLOT, 41, 83, 2**48),
    CheckCalls(8, b"\x91\xc4\x03x=1", b"\x80"),
    CallsChecked(8, (0, 2), ("no method 'x'",)),
    OutOfMemory(41, 2),
]
EARLIER: dict[str, Message] = {
    "Promise of 6": Promise(BALLOT, Refusal.NONE, BALLOT, LAST, (ENTRY,), True),
    "Promise of 7": Promise(BALLOT, Refusal.NONE, BALLOT, LAST, (ENTRY,), True, 2.5),
    "Accept of 7": Accept(BALLOT, LAST, (ENTRY,), 41, 5, 2, ACKNOWLEDGED),
    "Accepted of 15": Accepted(
        BALLOT,
        42,
        5,
        41,
        0xDEADBEEF,
        2,
        False,
        True,
        1.5,
        Condition.DIVERGED,
        83,
        2**48,
        2.5,
        BUILD,
        True,
    ),
    "Accept of 6": Accept(BALLOT, LAST, (ENTRY,), 41, 5, 2),
    "Accepted of 13": Accepted(
        BALLOT, 42, 5, 41, 0xDEADBEEF, 2, False, True, 1.5, Condition.DIVERGED, 83, 2**48, 2.5
    ),
    "CompareState of 4": CompareState(BALLOT, 8, 41, True),
    "Accepted of 8": Accepted(BALLOT, 42, 5, 41, 0xDEADBEEF, 2, True, True),
    "Accepted of 9": Accepted(BALLOT, 42, 5, 41, 0xDEADBEEF, 2, False, True, 1.5),
    "Submit of 2": Submit(9, Group(3, 1, 2, 1, b"\x91\xc4\x03x=1")),
    "ReadTell of 3": ReadTell(4, True, 41),
    "Quarantine of 5": Quarantine(BALLOT, 41, 1, 2, "orders"),
    "Accepted of 14": Accepted(
        BALLOT,
        42,
        5,
        41,
        0xDEADBEEF,
        2,
        False,
        True,
        1.5,
        Condition.DIVERGED,
        83,
        2**48,
        2.5,
        BUILD,
    ),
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
