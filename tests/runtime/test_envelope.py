"""Envelope validation: which messages reach the core, and which are counted and dropped."""

import logging

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterconsensus.consensus.messages import (
    Accept,
    Identify,
    Identity,
    JoinAsk,
    MembershipReply,
    Message,
    Probe,
    ReadAsk,
    Submit,
)
from clusterconsensus.consensus.types import (
    Ballot,
    Entry,
    EntryKind,
    Incarnation,
    Member,
    Position,
    incarnation,
)
from clusterconsensus.runtime.envelope import (
    MAX_KNOWN_ADDRESSES,
    MAX_KNOWN_HEADERS,
    EnvelopeValidator,
    ValidatedMessage,
    encode_message,
)
from clusterconsensus.transport.envelope import VERSION, EnvelopeError, Header, opened, sealed
from tests.runtime.helpers import group, request

A = Member("a", "10.0.0.1:1")
B = Member("b", "10.0.0.2:1")
DISK_A, DISK_B = "d1", "d2"
NAME_B = incarnation("b", DISK_B)
BALLOT = Ballot(3, NAME_B)
ACCEPT = Accept(BALLOT, Position(BALLOT, 0), (), 0, 1)
PROBE = Probe(BALLOT, 0)


def gate(cluster_id: str = "c1") -> EnvelopeValidator:
    """The gate of member a."""
    return EnvelopeValidator(A, DISK_A, cluster_id)


def sent(
    message: Message,
    *,
    cluster_id: str = "c1",
    to_id: str = "a",
    to_disk: str = DISK_A,
    member: Member = B,
    disk: str = DISK_B,
) -> bytes:
    """A message as member b sends it."""
    return EnvelopeValidator(member, disk, cluster_id).header(to_id, to_disk) + encode_message(
        message
    )


def raw(header: object, message: Message = PROBE) -> bytes:
    packed = msgspec.msgpack.encode(header)
    return len(packed).to_bytes(2, "big") + packed + encode_message(message)


def test_valid_message_is_admitted_with_its_sender() -> None:
    message = Submit(4, group(2, 1, request("x"), request("y", "z")))
    arrival = gate().admit(sent(message))
    assert arrival == ValidatedMessage(NAME_B, B, "c1", message)


def test_entries_in_admitted_message_are_intact() -> None:
    entries = tuple(
        Entry.make(seq, BALLOT, EntryKind.CHANGES, 1.25, b"\x00payload") for seq in (1, 2)
    )
    arrival = gate().admit(sent(Accept(BALLOT, Position(BALLOT, 0), entries, 0, 1)))
    assert arrival is not None
    assert isinstance(arrival.message, Accept)
    assert arrival.message.entries == entries
    assert all(entry.intact() for entry in arrival.message.entries)


@pytest.mark.parametrize("message", [ACCEPT, PROBE, ReadAsk(1)])
def test_message_from_another_cluster_is_dropped_and_logged_once(
    message: Message, caplog: pytest.LogCaptureFixture
) -> None:
    """C-45."""
    own = gate()
    foreign = sent(message, cluster_id="c2")
    with caplog.at_level(logging.WARNING, "clusterconsensus.envelope"):
        for _ in range(3):
            assert own.admit(foreign) is None
    assert own.dropped == {"cluster": 3}
    assert len(caplog.records) == 1, "it is logged once"
    assert "c2" in caplog.text


def test_message_without_cluster_id_is_dropped() -> None:
    own = gate()
    assert own.admit(sent(PROBE, cluster_id="")) is None
    assert own.dropped == {"cluster": 1}


def test_unjoined_member_admits_only_accepts_and_probes_for_its_disk() -> None:
    """I1, I2, I6."""
    own = gate("")
    assert own.admit(sent(PROBE, to_disk="")) is None
    assert own.admit(sent(ReadAsk(1))) is None
    assert own.admit(sent(ACCEPT, to_disk="")) is None
    assert own.admit(sent(ACCEPT, cluster_id="")) is None
    assert own.dropped == {"cluster": 4}
    for message in (ACCEPT, PROBE):
        arrival = own.admit(sent(message))
        assert arrival is not None
        assert arrival.cluster_id == "c1"
    own.cluster_id = "c1"
    assert own.admit(sent(PROBE)) is not None
    assert own.admit(sent(ACCEPT, cluster_id="c2")) is None


def test_identity_messages_are_admitted_across_clusters() -> None:
    for own in (gate(), gate("")):
        assert own.admit(sent(Identify(1), cluster_id="c2", to_disk="")) is not None
        assert own.admit(sent(Identity(1, "c2"), cluster_id="c2")) is not None


def test_identify_for_another_member_does_not_blame_the_disk(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert gate().admit(sent(Identify(1), to_id="z", to_disk="disk-of-z")) is None
    assert "looks for member 'z' here, and this is 'a'" in caplog.text
    assert "another disk" not in caplog.text


def test_identify_is_admitted_even_with_wrong_destination_id() -> None:
    """The sender can then report which member it reached instead of timing out."""
    own = gate()
    assert own.admit(sent(Identify(1), to_id="z", to_disk="")) is not None
    assert own.admit(sent(Identity(1, "c1"), to_id="z", to_disk="")) is None
    assert own.dropped == {"destination": 1}


JOIN = JoinAsk(1, "b", B.address)


def test_join_request_is_admitted_without_destination_id() -> None:
    own = gate()
    for to_id in ("", "a"):
        arrival = own.admit(sent(JOIN, cluster_id="", to_id=to_id, to_disk=""))
        assert arrival == ValidatedMessage(NAME_B, B, "", JOIN)
    assert own.address_of(NAME_B) == B
    assert gate("").admit(sent(JOIN, cluster_id="", to_id="", to_disk="")) is not None
    assert own.admit(sent(JOIN, to_id="", to_disk="")) is not None, "a learner of this cluster"
    assert own.admit(sent(JOIN, cluster_id="", to_id="z", to_disk="")) is None
    assert own.admit(sent(JOIN, cluster_id="", to_id="", to_disk="other")) is None
    assert own.dropped == {"destination": 2}
    assert own.admit(sent(JOIN, cluster_id="c2", to_id="", to_disk="")) is None
    assert own.dropped == {"destination": 2, "cluster": 1}


@pytest.mark.parametrize("message", [PROBE, ACCEPT, ReadAsk(1), MembershipReply(1, "", False)])
def test_protocol_message_without_destination_id_is_dropped(message: Message) -> None:
    own = gate()
    assert own.admit(sent(message, to_id="", to_disk="")) is None
    assert own.dropped == {"destination": 1}


def test_unjoined_member_admits_membership_reply() -> None:
    reply = MembershipReply(1, "no", False)
    own = gate("")
    assert own.admit(sent(reply)) is not None
    assert own.admit(sent(reply, cluster_id="")) is not None, "the other is in none either"
    assert own.admit(sent(reply, to_disk="")) is None
    assert own.dropped == {"cluster": 1}
    joined = gate()
    assert joined.admit(sent(reply)) is not None
    assert joined.admit(sent(reply, cluster_id="c2")) is None


@pytest.mark.parametrize(
    ("to_id", "to_disk", "told"),
    [
        ("z", DISK_A, "looks for member 'z' here, and this is 'a'"),
        ("z", "", "looks for member 'z' here, and this is 'a'"),
        ("a", "old", f"looks for this member with another disk, old; it has {DISK_A}"),
    ],
)
def test_message_for_another_member_or_disk_is_dropped(
    to_id: str, to_disk: str, told: str, caplog: pytest.LogCaptureFixture
) -> None:
    own = gate()
    assert own.admit(sent(PROBE, to_id=to_id, to_disk=to_disk)) is None
    assert told in caplog.text
    assert own.dropped == {"destination": 1}


def test_message_without_destination_disk_is_admitted() -> None:
    assert gate().admit(sent(PROBE, to_disk="")) is not None


def test_sender_must_match_authenticated_identity() -> None:
    here = gate()
    for _ in range(2):  # a header that is new, and one that is known
        assert here.admit(sent(PROBE), "b") is not None
        assert here.admit(sent(PROBE), "c") is None
    assert here.dropped == {"impostor": 2}


def test_envelope_round_trips() -> None:
    data = sent(ACCEPT)
    header, message = opened(data)
    assert (header.source_id, message) == ("b", ACCEPT)
    assert sealed(header, message) == data
    with pytest.raises(EnvelopeError, match="3 bytes"):
        opened(data[:3])


def test_message_from_clone_of_this_member_is_dropped() -> None:
    own = gate()
    assert own.admit(sent(PROBE, member=A, disk=DISK_A)) is None
    assert own.dropped == {"self": 1}
    assert own.admit(sent(PROBE, member=A, disk="other")) is not None


def test_unknown_envelope_version_is_dropped() -> None:
    own = gate()
    header = Header(VERSION + 1, "c1", "b", DISK_B, B.address, "a", DISK_A)
    assert own.admit(raw(header)) is None
    assert own.dropped == {"version": 1}


DEEP = b"\x91" * 60_000


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x00",
        b"\xff\xff",
        b"\x00\x00",
        sent(PROBE)[:-1],
        sent(PROBE) + b"\x00",
        raw([VERSION, "c1", "b", DISK_B, B.address, "a"]),
        raw([str(VERSION), "c1", "b", DISK_B, B.address, "a", DISK_A]),
        gate().header("a", DISK_A) + b"\x92\x63\x01",
        gate().header("a", DISK_A) + b"\x93\x01\x92\x01\xa1\xff\x05",
        gate().header("a", DISK_A) + b"\x94\x01\x92\x01\xa1b\x05" + DEEP,
        gate().header("a", DISK_A)
        + b"\x96\x07\x92\x01\xa1b\x92\x92\x01\xa1b\x00\xdd\xff\xff\xff\xff",
        len(DEEP).to_bytes(2, "big") + DEEP,
        b"\x00\x11\x97\x01\xa1\xff\xa1b\xa1e\xa1h\xa1a\xa1d" + encode_message(PROBE),
    ],
    ids=range(14),
)
def test_undecodable_message_is_dropped(data: bytes) -> None:
    own = gate()
    assert own.admit(data) is None
    assert own.dropped == {"garbled": 1}


@pytest.mark.slow
@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_dropped_without_exception(data: bytes) -> None:
    own = gate()
    assert own.admit(data) is None
    assert sum(own.dropped.values()) == 1


@pytest.mark.slow
@given(st.binary(max_size=60))
def test_arbitrary_body_after_valid_header_never_raises(body: bytes) -> None:
    own = gate()
    own.admit(EnvelopeValidator(B, DISK_B, "c1").header("a", DISK_A) + body)


@pytest.mark.slow
@given(st.data())
def test_a_good_message_with_one_byte_altered_never_raises(data: st.DataObject) -> None:
    entry = Entry.make(1, BALLOT, EntryKind.CHANGES, 1.0, b"payload")
    good = bytearray(sent(Accept(BALLOT, Position(BALLOT, 0), (entry,), 0, 1)))
    place = data.draw(st.integers(0, len(good) - 1))
    good[place] = data.draw(st.integers(0, 255))
    gate().admit(bytes(good))


def test_latest_address_of_sender_is_remembered() -> None:
    own = gate()
    assert own.address_of(NAME_B) is None
    own.admit(sent(PROBE))
    assert own.address_of(NAME_B) == B
    moved = Member("b", "10.0.0.9:1")
    own.admit(sent(PROBE, member=moved))
    assert own.address_of(NAME_B) == moved


def test_cached_header_is_rebuilt_when_cluster_id_changes() -> None:
    own = gate("")
    before = own.header("b", DISK_B)
    own.cluster_id = "c9"
    after = own.header("b", DISK_B)
    assert before != after
    assert own.header("b", DISK_B) is after, "and are made once"


@pytest.mark.slow
def test_header_and_address_caches_are_bounded() -> None:
    own = gate()
    for number in range(3 * MAX_KNOWN_HEADERS):
        other = Member(f"m{number}", f"10.0.0.2:{number}")
        assert own.admit(sent(PROBE, member=other, disk=str(number))) is not None
        assert own.admit(sent(PROBE, cluster_id=f"c-{number}", member=other)) is None
        own.header(f"m{number}", "d")
    assert len(own._valid_headers) <= MAX_KNOWN_HEADERS
    assert len(own._outgoing_headers) <= MAX_KNOWN_HEADERS
    assert len(own._logged) <= MAX_KNOWN_HEADERS
    assert len(own._addresses) <= MAX_KNOWN_ADDRESSES
    assert own.dropped == {"cluster": 3 * MAX_KNOWN_HEADERS}
    assert Incarnation("m0@0") not in own._addresses
