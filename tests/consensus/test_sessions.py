"""The session table is identical on every member, even if requests are duplicated."""

import time

import pytest

from clusterconsensus.consensus.messages import Group
from clusterconsensus.consensus.sessions import (
    MAX_NUMBER,
    CloseSessions,
    NewSecretSession,
    NewSession,
    SessionTable,
    decode_secret_session,
    decode_session_order,
    encode_requests,
    encode_saved,
    encode_session_order,
    is_well_formed,
)
from clusterconsensus.consensus.types import incarnation
from clusterconsensus.errors import SnapshotError
from tests.consensus.one import A, B, C


def test_a_session_is_opened_once_per_nonce() -> None:
    table = SessionTable()
    assert table.open(5, NewSession(A, 1), 1.0) == 5
    assert table.open(6, NewSession(A, 1), 2.0) == 5
    assert len(table) == 1
    session = table.get(5)
    assert session is not None
    assert session.last_time == 2.0


def test_higher_nonce_replaces_earlier_session_of_same_owner() -> None:
    table = SessionTable()
    table.open(5, NewSession(A, 1), 1.0)
    assert table.open(7, NewSession(A, 2), 2.0) == 7
    assert table.get(5) is None
    assert table.open(8, NewSession(A, 1), 3.0) == 0
    assert len(table) == 1


def test_different_owners_get_different_sessions() -> None:
    table = SessionTable()
    assert table.open(5, NewSession(A, 1), 1.0) != table.open(6, NewSession(B, 1), 1.0)
    assert len(table) == 2


def test_outcomes_are_kept_until_they_are_acknowledged() -> None:
    table = SessionTable()
    table.open(5, NewSession(A, 1), 1.0)
    session = table.get(5)
    assert session is not None
    session.outcomes.update(dict.fromkeys(range(1, 6), b"x"))
    session.acknowledge(4)
    assert sorted(session.outcomes) == [4, 5]
    session.acknowledge(2)
    assert session.acked_below == 4
    session.acknowledge(100)
    assert not session.outcomes
    assert session.acked_below == 100


def test_acknowledging_huge_request_number_is_fast() -> None:
    table = SessionTable()
    table.open(5, NewSession(A, 1), 1.0)
    session = table.get(5)
    assert session is not None
    session.outcomes[2**60 + 1] = b"x"
    began = time.process_time()
    session.acknowledge(2**60)
    assert time.process_time() - began < 1.0
    assert list(session.outcomes) == [2**60 + 1]


def test_idle_sessions_are_closed_only_if_still_idle() -> None:
    table = SessionTable()
    table.open(5, NewSession(A, 1), 1.0)
    table.open(6, NewSession(B, 1), 9.0)
    order = table.idle(5.0, 10)
    assert order == CloseSessions(((5, 1.0),))
    session = table.get(5)
    assert session is not None
    session.last_time = 6.0
    table.close(order)
    assert table.get(5) is not None
    table.close(CloseSessions(((5, 6.0), (99, 1.0))))
    assert table.get(5) is None
    assert table.idle(5.0, 10) is None
    assert table.open(10, NewSession(A, 1), 9.0) == 10


def test_longest_idle_session_is_evicted_beyond_limit() -> None:
    table = SessionTable()
    table.open(5, NewSession(A, 1), 3.0)
    table.open(6, NewSession(B, 1), 2.0)
    assert table.idle(0.0, 1) == CloseSessions(((6, 2.0),))


def test_rarely_used_sessions_are_evicted_first() -> None:
    """X2: a quiet client that came back before is not crowded out by many that never do."""
    table = SessionTable()
    for number in range(1, 7):
        table.open(number, NewSession(incarnation("m", str(number)), 1), float(number))
    returned, once = table.get(1), table.get(2)
    assert returned is not None
    assert once is not None
    returned.acked_below = 2
    once.outcomes = {1: b"x"}
    assert table.idle(0.0, 4) == CloseSessions(((3, 3.0), (4, 4.0)))
    assert table.idle(0.0, 2) == CloseSessions(((3, 3.0), (4, 4.0), (5, 5.0), (6, 6.0)))
    assert table.idle(0.0, 1) == CloseSessions(
        ((3, 3.0), (4, 4.0), (5, 5.0), (6, 6.0), (2, 2.0)),
    )
    # Recently used sessions are evicted only at twice the limit.
    assert table.idle(0.0, 4, quiet_since=0.5) is None
    assert table.idle(0.0, 2, quiet_since=0.5) == CloseSessions(((3, 3.0), (4, 4.0)))
    assert table.idle(0.0, 4, quiet_since=3.5) == CloseSessions(((3, 3.0), (2, 2.0)))
    members = [incarnation("m", str(number)) for number in (3, 4, 5)]
    assert table.idle(0.0, 4, members=members) == CloseSessions(((6, 6.0), (2, 2.0)))


def test_sessions_with_large_results_are_evicted_beyond_byte_limit() -> None:
    table = SessionTable()
    for number, size in ((1, 10), (2, 300), (3, 300), (4, 300)):
        table.open(number, NewSession(incarnation("m", str(number)), 1), float(number))
        session = table.get(number)
        assert session is not None
        session.outcomes = {1: bytes(size)}
    assert table.idle(0.0, 10, max_bytes=910) is None
    assert table.idle(0.0, 10, max_bytes=909) == CloseSessions(((2, 2.0),))
    assert table.idle(0.0, 10, max_bytes=400) == CloseSessions(((2, 2.0), (3, 3.0)))
    assert table.idle(0.0, 10, max_bytes=400, members=[incarnation("m", "2")]) == CloseSessions(
        ((3, 3.0),)
    )


def test_earlier_version_decodes_secret_session_as_plain_session() -> None:
    """X6: it ignores the last field, both in the entry and in a snapshot."""
    payload = encode_session_order(NewSecretSession(A, 7, 2**52 - 1))
    assert decode_session_order(payload) == NewSession(A, 7)
    assert decode_secret_session(payload).secret == 2**52 - 1
    assert decode_secret_session(encode_session_order(NewSession(A, 7))).secret == 0


def test_session_is_found_by_secret_until_closed() -> None:
    table = SessionTable()
    assert table.open(5, NewSecretSession(A, 1, 50), 1.0) == 5
    assert table.open(6, NewSession(B, 1), 1.0) == 6
    restored = SessionTable()
    restored.restore(table.export())
    for each in (table, restored):
        assert each.with_secret(50) is each.get(5) is not None
        assert each.with_secret(0) is None
        assert each.open(7, NewSecretSession(A, 2, 70), 2.0) == 7
        assert each.with_secret(50) is None
        assert each.with_secret(70) is each.get(7)
        each.close(CloseSessions(((7, 2.0),)))
        assert each.with_secret(70) is None


def test_session_commands_round_trip() -> None:
    for order in (NewSession(A, 7), CloseSessions(((5, 1.5), (6, 2.5)))):
        assert decode_session_order(encode_session_order(order)) == order


@pytest.mark.parametrize(
    ("first", "acked_below", "count", "fine"),
    [
        (5, 0, 2, True),
        (5, 5, 2, True),
        (5, 6, 2, False),
        (5, -1, 2, False),
        (5, 1, 1, False),
        (5, 1, 3, False),
        (-5, -5, 2, False),
    ],
)
def test_request_group_with_inconsistent_fields_is_malformed(
    first: int, acked_below: int, count: int, fine: bool
) -> None:
    body = encode_requests([b"x", b"y"])
    group = Group(session=1, acked_below=acked_below, first=first, count=count, body=body)
    assert is_well_formed(group) is fine


@pytest.mark.parametrize(
    ("session", "first", "fine"),
    [(1, MAX_NUMBER - 2, True), (1, MAX_NUMBER - 1, False), (2**64 - 1, 1, False), (-1, 1, False)],
)
def test_request_group_with_out_of_range_numbers_is_malformed(
    session: int, first: int, fine: bool
) -> None:
    group = Group(session, 0, first, 2, encode_requests([b"x", b"y"]))
    assert is_well_formed(group) is fine


@pytest.mark.parametrize("body", [encode_requests([]), b"", b"\xc1", b"\x91" * 100_000])
def test_empty_request_group_is_malformed(body: bytes) -> None:
    assert not is_well_formed(Group(session=1, acked_below=0, first=1, count=0, body=body))


# -- in a snapshot


def a_table() -> SessionTable:
    table = SessionTable()
    table.open(5, NewSession(A, 1), 1.0)
    table.open(7, NewSession(B, 2**60), 2.5)
    session = table.get(5)
    assert session is not None
    session.outcomes.update({1: b"x", 2: b"\x00", 4: b"late", 3: b""})
    session.acknowledge(2)
    session.last_time = 9.5
    return table


def test_restored_session_table_equals_original() -> None:
    """X1: both tables give the same results for every call."""
    table, restored = a_table(), SessionTable()
    restored.open(3, NewSession(C, 1), 0.0)
    restored.restore(table.export())
    assert restored.export() == table.export()
    assert (len(restored), restored.get(3)) == (2, None)
    held = restored.get(5)
    assert held is not None
    assert (held.number, held.owner, held.nonce) == (5, A, 1)
    assert (held.last_time, held.acked_below) == (9.5, 2)
    assert held.outcomes == {2: b"\x00", 4: b"late", 3: b""}
    for each in (table, restored):
        assert each.idle(5.0, 10) == CloseSessions(((7, 2.5),))
        assert each.open(9, NewSession(A, 1), 10.0) == 5
        assert each.open(10, NewSession(B, 3), 10.0) == 0
        assert each.open(11, NewSession(C, 1), 10.0) == 11
        session = each.get(5)
        assert session is not None
        session.acknowledge(4)
        session.outcomes[5] = b"new"
    assert restored.export() == table.export()


def test_saved_session_table_is_unaffected_by_later_changes() -> None:
    table = a_table()
    before = table.export()
    saved = table.save()
    session = table.get(5)
    assert session is not None
    session.outcomes[9] = b"after"
    session.acknowledge(3)
    table.close(CloseSessions(((7, 2.5),)))
    assert list(encode_saved(saved)) == before
    assert table.export() != before


def test_sessions_are_saved_in_opening_order() -> None:
    table = SessionTable()
    for seq, owner in ((5, C), (6, A), (7, B), (8, C)):
        table.open(seq, NewSession(owner, seq), 1.0)
    restored = SessionTable()
    restored.restore(table.export())
    assert [piece.number for piece in restored.save()] == [6, 7, 8]


@pytest.mark.parametrize("piece", [b"", b"\xc1", b"\x91" * 100_000, b"\x90"])
def test_restoring_invalid_session_fails_and_leaves_table_unchanged(piece: bytes) -> None:
    table = a_table()
    before = table.export()
    with pytest.raises(SnapshotError, match="session 1 of a snapshot"):
        table.restore([before[0], piece])
    assert table.export() == before


def test_restoring_duplicate_session_fails() -> None:
    table = a_table()
    chunks = table.export()
    with pytest.raises(SnapshotError, match="a duplicate"):
        table.restore([*chunks, chunks[0]])
    assert table.export() == chunks


def test_saving_ten_thousand_sessions_is_quick() -> None:
    table = SessionTable()
    for number in range(1, 10_001):
        table.open(number, NewSession(incarnation("m", str(number)), 1), 1.0)
        session = table.get(number)
        assert session is not None
        session.outcomes = dict.fromkeys(range(5), bytes(50))
    table.save()
    began = time.process_time()
    saved = table.save()
    assert time.process_time() - began < 0.5
    assert len(saved) == 10_000
