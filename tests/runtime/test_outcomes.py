"""The encoding of results and errors of changes, and their comparison between members."""

import pytest

from clusterconsensus.calls import outcomes
from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.errors import ApplyError, Outcome

codec = MsgpackCodec()


def result(value: object) -> bytes:
    return outcomes.RESULT + codec.encode_result(value)


def unpacked(outcome: bytes) -> ApplyError:
    with pytest.raises(ApplyError) as caught:
        outcomes.unpack(outcome, codec.decode_result)
    return caught.value


def test_result_round_trips() -> None:
    assert outcomes.unpack(result({"x": 1}), codec.decode_result) == {"x": 1}


def test_exception_is_decoded_as_apply_error_with_applied_outcome() -> None:
    error = unpacked(outcomes.failure(ValueError("too little")))
    assert (error.kind, error.detail) == ("ValueError", "too little")
    assert error.outcome is Outcome.APPLIED
    assert not error.retryable
    assert str(error) == "apply raised ValueError: too little"


def test_undecodable_result_raises_apply_error_with_applied_outcome() -> None:
    typed = MsgpackCodec(result_type=int)
    with pytest.raises(ApplyError, match="does not decode") as caught:
        outcomes.unpack(result("text"), typed.decode_result)
    assert caught.value.outcome is Outcome.APPLIED
    first, second = outcomes.unpack_batch(
        outcomes.batch([result(1), result("text")]), typed.decode_result
    )
    assert first == 1
    assert isinstance(second, ApplyError)


def test_long_error_message_is_truncated() -> None:
    limit = outcomes.MAX_DETAIL_CHARACTERS
    assert unpacked(outcomes.failure(ValueError("x" * 2 * limit))).detail == "x" * limit


class SpeechlessError(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


@pytest.mark.parametrize(
    "error", [ValueError("file-\udcff"), SpeechlessError(), type("\u00fcber", (Exception,), {})()]
)
def test_unusual_exceptions_can_be_encoded(error: Exception) -> None:
    assert unpacked(outcomes.failure(error)).kind == type(error).__name__


def test_batch_holds_error_at_position_of_failed_change() -> None:
    packed = outcomes.batch([result(1), outcomes.failure(KeyError("k")), result([2])])
    first, second, third = outcomes.unpack_batch(packed, codec.decode_result)
    assert (first, third) == (1, [2])
    assert isinstance(second, ApplyError)
    assert second.kind == "KeyError"


def test_errors_are_compared_by_type_not_message() -> None:
    one, other = (outcomes.failure(ValueError(f"<object at {n}>")) for n in (1, 2))
    assert one != other
    assert outcomes.comparable(one) == outcomes.comparable(other)
    assert outcomes.comparable(one) != outcomes.comparable(outcomes.failure(KeyError("k")))
    assert outcomes.comparable(result(1)) != outcomes.comparable(result(2))
    batch = outcomes.comparable(outcomes.batch([one, result(1)]))
    assert batch == outcomes.comparable(outcomes.batch([other, result(1)]))
    assert batch != outcomes.comparable(outcomes.batch([other, result(2)]))
    assert batch != outcomes.comparable(outcomes.batch([result(1), other]))


def test_stale_marker_is_its_own_comparable_form() -> None:
    assert outcomes.comparable(outcomes.STALE) == outcomes.STALE


def test_exception_renamed_between_python_versions_compares_equal() -> None:
    """``re.error`` has another name from 3.13 on; earlier entries are compared as they were."""
    renamed = outcomes.failure(type("PatternError", (Exception,), {})("at position 0"))
    former = outcomes.failure(type("error", (Exception,), {})("at position 0"))
    assert outcomes.comparable(renamed) == outcomes.comparable(former)
    assert outcomes.comparable(renamed, 2) != outcomes.comparable(former, 2)
    assert unpacked(renamed).kind == "PatternError"
