"""Each byte of a small data directory is corrupted in turn; wrong data is never returned."""

from collections.abc import Callable

import pytest

from clusterconsensus.storage import identity, records, segments
from clusterconsensus.storage.journal_scan import Scan
from tests.support.searches import how_many
from tests.verification.journal_checks import check_flips

EVERY = how_many(15, 1)
"""Of so many bytes one is flipped; a step that is odd comes by all eight bits."""


@pytest.mark.slow
@pytest.mark.search
def test_no_flipped_byte_yields_wrong_data() -> None:
    progress: list[int] = []
    report = check_flips(progress.append, 64, 8 * EVERY, EVERY)
    assert report.failure == ""
    counts = report.counts
    assert counts["flips"] >= 30_000 / EVERY
    assert counts["flips"] == sum(
        counts[name] for name in ("refused", "harmless", "taken for torn")
    )
    assert counts["refused"] > 25_000 / EVERY
    assert counts["harmless"] > 1_000 / EVERY
    # The last write of the member that was killed, and no other.
    assert 1_000 / EVERY < counts["taken for torn"] < 2_000 / EVERY
    assert counts["flips under an open journal"] > 5_000 / EVERY
    assert len(progress) > 50 / EVERY


def nothing_is_evidence(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log is cut off at the first bad checksum (C-57)."""
    monkeypatch.setattr(Scan, "_find_later_write", lambda *_: "")


def one_is_not_paranoid(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Scan.run

    def run(scan: Scan) -> None:
        scan._paranoid = False
        real(scan)

    monkeypatch.setattr(Scan, "run", run)


def identities_are_believed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(identity, "crc32", lambda data: 0)
    real = identity._decode
    monkeypatch.setattr(
        identity,
        "_decode",
        lambda file, data: real(file, data.partition(b"\n")[0] + b"\n00000000\n"),
    )


def headers_are_believed(monkeypatch: pytest.MonkeyPatch) -> None:
    real = records.decode_header
    monkeypatch.setattr(
        segments, "decode_header", lambda data: real(data[:1000] + bytes(96) + data[1096:])
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "mutant",
    [nothing_is_evidence, one_is_not_paranoid, identities_are_believed, headers_are_believed],
)
def test_bit_flip_check_detects_injected_bugs(
    mutant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    report = check_flips(None, all_bits_every=1000, padding_every=100, bytes_every=7)
    assert "offset" in report.failure
