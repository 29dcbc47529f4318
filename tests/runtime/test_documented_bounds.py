"""The manual's table of what grows has the bounds of the source."""

from pathlib import Path

from clusterconsensus import Settings
from clusterconsensus.admin import history
from clusterconsensus.consensus import divergence, log
from clusterconsensus.runtime import client_sessions, collector, replicated_data
from clusterconsensus.transport import connections, resolver

PAGE = Path(__file__).parents[2] / "docs" / "operations.md"


def test_documented_bounds_match_constants():
    text = PAGE.read_text()
    for bound in (
        f"({Settings().log_cache_bytes // 2**20} MiB), counted with {log.ENTRY_OVERHEAD_BYTES} ",
        f"| {client_sessions.MAX_FINGERPRINTS:,} at each member",
        f"| {replicated_data.CHECKSUMS_KEPT:,}, and on the master {divergence.CHECKSUMS_KEPT:,} ",
        f"| {history.KEPT_ROWS} samples and {history.KEPT_NOTICES} notices",
        f"{connections.MAX_PEERS:,} and {resolver.MAX_NAMES:,} |",
        f"memory or {2 * collector.MIN_SPARE_BYTES // 2**20} MiB",
    ):
        assert bound in text
