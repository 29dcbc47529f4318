"""Settings for quick runs of the conformance suites."""

from clusterconsensus import Settings
from clusterconsensus.settings import KIB, MIB

SMALL = Settings(
    max_change_bytes=256 * KIB,
    max_batch_bytes=256 * KIB,
    max_message_bytes=MIB + 5,
    window_bytes=MIB + 5,
    peer_queue_bytes=4 * MIB,
)
