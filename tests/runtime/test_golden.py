"""The envelope encoding is stable, so that versions stay compatible.

Never change or remove a line of ``golden/envelope.txt``. A new header format needs a new version.
"""

from pathlib import Path

from clusterconsensus.consensus.messages import Identify, Message, ReadAsk
from clusterconsensus.consensus.types import Member, incarnation
from clusterconsensus.runtime.envelope import EnvelopeValidator, ValidatedMessage, encode_message

A = Member("a", "10.0.0.1:4000")
B = Member("b", "10.0.0.2:4000")
DISK_A, DISK_B = "a" * 32, "b" * 32

EXAMPLES: dict[str, tuple[str, str, str, Message]] = {
    "to a known disk": ("c1", "b", DISK_B, ReadAsk(4)),
    "to a member": ("c1", "b", "", ReadAsk(4)),
    "to an address": ("c1", "b", "", Identify(6)),
    "of no cluster": ("", "b", "", Identify(6)),
}
"""The sender's cluster, the destination and the message."""


def golden() -> dict[str, bytes]:
    lines = (Path(__file__).parent / "golden" / "envelope.txt").read_text().splitlines()
    pairs = (line.split(": ") for line in lines if not line.startswith("#"))
    return {name: bytes.fromhex(data) for name, data in pairs}


def test_header_encoding_matches_golden_bytes() -> None:
    """The message after it may have new fields (see ``tests/consensus/golden/messages.txt``)."""
    lines = golden()
    assert set(lines) == set(EXAMPLES)
    for name, (cluster_id, to_id, to_disk, message) in EXAMPLES.items():
        header = EnvelopeValidator(A, DISK_A, cluster_id).header(to_id, to_disk)
        assert lines[name].startswith(header)
        assert encode_message(message)[1] == lines[name][len(header) + 1], "the message's tag"


def test_golden_headers_are_decoded() -> None:
    gate = EnvelopeValidator(B, DISK_B, "c1")
    for name, data in golden().items():
        cluster_id, _, _, message = EXAMPLES[name]
        assert gate.admit(data) == ValidatedMessage(
            incarnation("a", DISK_A), A, cluster_id, message
        )
    assert not gate.dropped


def test_header_with_unknown_version_is_dropped() -> None:
    data = bytearray(golden()["to a known disk"])
    assert data[3] == 1, "the version comes first"
    data[3] = 2
    gate = EnvelopeValidator(B, DISK_B, "c1")
    assert gate.admit(bytes(data)) is None
    assert gate.dropped == {"version": 1}
