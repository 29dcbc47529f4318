"""Client calls: their JSON form, required permissions, errors and size limits."""

import time
from random import Random
from typing import Any

import msgspec
import pytest

from clusterconsensus import calls, errors
from clusterconsensus.calls import Call, Failure, Permission
from clusterconsensus.errors import (
    ApplyError,
    ConsensusError,
    InvalidChangeError,
    Outcome,
    OutcomeUnknownError,
)
from tests.support.error_table import ERRORS, ROWS, check_attributes


def test_calls_round_trip_as_tagged_json_and_have_permissions() -> None:
    needed = {kind.__name__: calls.permission(kind) for kind in Call.__args__}
    changing = {name for name, permission in needed.items() if permission is Permission.ADMIN}
    assert changing == {
        "Add",
        "Remove",
        "Replace",
        "Move",
        "Promote",
        "Demote",
        "Prioritize",
        "Transfer",
        "ResetClock",
        "Elect",
        "Snapshot",
    }
    reading = {name for name, permission in needed.items() if permission is Permission.READ}
    assert reading == {"Read", "Status", "Ping"}
    assert needed.keys() - changing - reading == {"Submit", "OpenSession", "CloseSession"}
    call = calls.Submit(changes=[["apple", -1]], timeout_seconds=2.5)
    data = msgspec.json.encode(call)
    assert msgspec.json.decode(data)["type"] == "submit"
    assert msgspec.json.decode(data, type=Call) == call
    assert calls.permission(call) is Permission.SUBMIT


def test_unknown_field_is_rejected() -> None:
    with pytest.raises(msgspec.ValidationError, match="forse"):
        msgspec.json.decode(b'{"type": "remove", "id": "c", "forse": true}', type=Call)


def every_error() -> list[type[ConsensusError]]:
    return [
        kind
        for kind in vars(errors).values()
        if isinstance(kind, type) and issubclass(kind, ConsensusError) and kind is not ApplyError
    ]


@pytest.mark.parametrize("kind", every_error(), ids=lambda kind: kind.code)
def test_every_error_type_round_trips_through_json(kind: type[ConsensusError]) -> None:
    data = msgspec.json.encode(calls.failure(kind("no apples")))
    again = calls.error(msgspec.json.decode(data, type=Failure))
    assert (type(again), str(again), again.outcome) == (kind, "no apples", kind.outcome)


def test_every_error_has_the_code_the_outcome_and_the_advice_of_its_row() -> None:
    assert sorted(kind.__name__ for kind in ERRORS) == sorted(ROWS)
    for kind in ERRORS:
        check_attributes(kind)


def test_apply_error_keeps_kind_and_detail_through_round_trip() -> None:
    again = calls.error(calls.failure(ApplyError("ValueError", "no apples")))
    assert isinstance(again, ApplyError)
    assert (again.kind, again.detail) == ("ValueError", "no apples")


def test_unknown_error_code_keeps_its_outcome() -> None:
    unknown = calls.error(Failure(code="new", detail="?", outcome=Outcome.UNKNOWN))
    assert type(unknown) is OutcomeUnknownError
    harmless = calls.error(Failure(code="new", detail="?"))
    assert harmless.outcome is Outcome.NOT_APPLIED


def test_container_limit_ignores_brackets_inside_strings() -> None:
    most = calls.MAX_NESTED
    calls.demand_few(b"[" + b"{}," * (most - 1) + b"]")
    calls.demand_few(b'["' + b'[{\\"' * most + b'"]')
    with pytest.raises(InvalidChangeError, match=f"limit of {most} lists and objects"):
        calls.demand_few(b'["' + b"[{" * most + b'",' + b"[]," * most + b"0]")


def test_unterminated_string_is_scanned_in_linear_time() -> None:
    begin = time.process_time()
    calls.demand_few(b"[" * 10 + b'"' + b'[\\"' * 1_000_000)
    assert time.process_time() - begin < 5, "a search from each quote would take hours"


def test_json_container_count_is_exact_across_chunk_boundaries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The count is independent of string endings and chunk boundaries."""
    monkeypatch.setattr(calls.json_limits, "CHUNK_BYTES", 7)
    random = Random(1)

    def text() -> str:
        return "".join(random.choices('[]{}"\\\n,aé', k=random.randrange(9)))

    def value(depth: int) -> Any:
        kind = random.randrange(3) if depth else 0
        if kind == 0:
            return text()
        held = [value(depth - 1) for _ in range(random.randrange(4))]
        return held if kind == 1 else {text(): each for each in held}

    def nested(value: Any) -> int:
        inner = value.values() if isinstance(value, dict) else value
        return 0 if isinstance(value, str) else 1 + sum(map(nested, inner))

    for _ in range(500):
        made = value(4)
        said = msgspec.json.encode(made)
        monkeypatch.setattr(calls.json_limits, "MAX_NESTED", nested(made))
        calls.demand_few(said)
        monkeypatch.setattr(calls.json_limits, "MAX_NESTED", nested(made) - 1)
        if nested(made):
            with pytest.raises(InvalidChangeError):
                calls.demand_few(said)
