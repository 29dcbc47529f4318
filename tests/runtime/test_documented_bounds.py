"""The manual's table of what grows has the bounds of the source."""

from clusterconsensus import Settings
from clusterconsensus.admin import history
from clusterconsensus.consensus import divergence, log
from clusterconsensus.runtime import client_sessions, collector, replicated_data
from clusterconsensus.transport import connections, resolver
from tests.support.documents import value


def test_documented_bounds_match_constants():
    bounds = {
        "log-cache-mib": Settings().log_cache_bytes // 2**20,
        "entry-overhead": log.ENTRY_OVERHEAD_BYTES,
        "fingerprints": client_sessions.MAX_FINGERPRINTS,
        "checksums": replicated_data.CHECKSUMS_KEPT,
        "master-checksums": divergence.CHECKSUMS_KEPT,
        "samples": history.KEPT_ROWS,
        "notices": history.KEPT_NOTICES,
        "peers": connections.MAX_PEERS,
        "names": resolver.MAX_NAMES,
        "spare-mib": 2 * collector.MIN_SPARE_BYTES // 2**20,
    }
    assert {name: int(value(f"bounds/{name}").replace(",", "")) for name in bounds} == bounds
