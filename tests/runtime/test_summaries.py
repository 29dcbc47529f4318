"""Each kind of summary keeps the bytes that earlier releases send and expect (V3)."""

import pytest

from clusterconsensus.consensus.messages import CompareState, StateReport
from clusterconsensus.consensus.types import ZERO
from clusterconsensus.runtime.versions.repair.summary import (
    ExcerptDigests,
    NoDigests,
    SampleDigests,
    Skipped,
    Summary,
    Unreadable,
    WholeDigests,
    decode_report,
    encode_report,
)

WHOLE = CompareState(ZERO, 8, 5, with_digests=True)
SAMPLE = CompareState(ZERO, 8, 5, with_digests=False, sample=(0, 1))
RESULTS = CompareState(ZERO, 8, 5, with_digests=False)


@pytest.mark.parametrize(
    ("message", "content", "data"),
    [
        (WHOLE, WholeDigests({"x": 1}), b"\x81\xa1x\x01"),
        (SAMPLE, SampleDigests({"x": 1}), b"\x81\xa1x\x01"),
        (RESULTS, ExcerptDigests({"x": 1}), b"\x81\xa1x\x01"),
        (WHOLE, NoDigests(), b"\x80"),
        (RESULTS, NoDigests(), b"\x80"),
        (WHOLE, Unreadable(), b"\xde\x00\x00"),
        (RESULTS, Skipped(), b""),
    ],
)
def test_summary_is_sent_and_read_in_the_released_form(message, content, data):
    summary = Summary(7, 3, content)
    report = StateReport(ZERO, 8, 7, 3, data)
    assert encode_report(message, summary) == report
    assert decode_report(message, report) == summary


@pytest.mark.parametrize("data", [b"\xc1", b"\x91\x01", b"\x81\xa1x", b"\x81\xa1\xff\x01"])
def test_malformed_digests_leave_the_follower_out_of_the_round(data):
    assert decode_report(WHOLE, StateReport(ZERO, 8, 7, 3, data)).content == Skipped()
