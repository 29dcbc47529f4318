"""The codec logs one warning for each type that is decoded as a different type."""

from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import pytest

from clusterconsensus.codec import MsgpackCodec
from tests.codec.values import Colour, Crate, Named, Size


def test_type_conversion_is_logged_once_per_type(caplog: pytest.LogCaptureFixture) -> None:
    codec = MsgpackCodec()
    for _ in range(3):
        codec.encode_change({"when": date(2026, 1, 1), "who": [UUID(int=1)]})
        codec.encode_change(("put", 1, [b"x"], {2: datetime(2026, 1, 1, tzinfo=UTC)}, Size.SMALL))
    assert [message.split(";")[0] for message in caplog.messages] == [
        "a change holds a UUID, and State.apply gets text instead",
        "a change holds a date, and State.apply gets text instead",
    ]
    assert all("MsgpackCodec(change_type=" in message for message in caplog.messages)


def test_naive_datetime_is_logged_even_after_aware_datetimes(
    caplog: pytest.LogCaptureFixture,
) -> None:
    codec = MsgpackCodec()
    for _ in range(2):
        codec.encode_change(datetime(2026, 1, 1, tzinfo=UTC))
    assert not caplog.messages
    for _ in range(2):
        codec.encode_change(datetime(2026, 1, 1))
    assert len(caplog.messages) == 1
    assert "a change holds a datetime, and State.apply gets text" in caplog.text


@pytest.mark.parametrize(
    ("value", "instead"),
    [
        (datetime(2026, 1, 1), "text"),
        (Decimal(1), "text"),
        ({"a"}, "a list"),
        (Named(1, 2), "a list"),
        (Crate(1), "a dict"),
        (Colour.HALF, "its value"),
    ],
)
def test_type_conversion_is_logged_for_changes_and_results(
    value: object, instead: str, caplog: pytest.LogCaptureFixture
) -> None:
    codec = MsgpackCodec()
    codec.encode_change([value])
    codec.encode_canonical_result([value])
    name = type(value).__name__
    reported = [message.split(";")[0] for message in caplog.messages]
    assert f"a change holds a {name}, and State.apply gets {instead} instead" in reported
    assert f"State.apply returned a {name}, and submit returns {instead} instead" in reported


def test_typed_codec_logs_no_conversion_warning(caplog: pytest.LogCaptureFixture) -> None:
    codec = MsgpackCodec(change_type=date, result_type=set[str])
    codec.encode_change(date(2026, 1, 1))
    codec.encode_canonical_result({"a", "b"})
    assert not caplog.messages
