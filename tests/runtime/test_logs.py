"""Log records identify their cluster and member in structured fields."""

import logging
from pathlib import Path

import pytest

from tests.participant.helpers import cluster, run


def test_log_records_have_cluster_and_member_fields(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with cluster(tmp_path, "a"):
            pass

    with caplog.at_level(logging.INFO, "clusterconsensus.runtime"):
        run(main())
    assert caplog.records
    for record in caplog.records:
        fields = vars(record)
        assert (fields["cluster"], fields["member"]) == ("shop", "a")
        assert record.getMessage().startswith("a: ")
    assert vars(caplog.records[-1])["ballot"].endswith(":a")
