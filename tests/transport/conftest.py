"""Validate replaced certificates without a grace period. ``test_tls`` tests that period."""

import pytest

from clusterconsensus.transport import certificate_files


@pytest.fixture(autouse=True)
def no_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificate_files, "SETTLE_SECONDS", 0.0)
