"""The messages between the determinism check and its subprocesses."""

import hashlib

import msgspec


class Task(msgspec.Struct, frozen=True):
    """The work for one subprocess.

    Attributes:
        state: The factory, as ``module:name``.
        workload: The workload as ``module:name``, or "" to skip regenerating the changes.
        seed: The seed of the changes.
        changes: The changes, encoded.
        clock_ahead_seconds: The offset to add to ``time.time``.
        version: The declared version to apply the changes with.
    """

    state: str
    workload: str
    seed: int
    changes: list[bytes]
    clock_ahead_seconds: int
    version: int


class ChildReply(msgspec.Struct, frozen=True):
    """One reply of a subprocess: a result, a snapshot, or a digest of the changes it generated.

    Attributes:
        what: ``answer``, ``snapshot`` or ``workload``.
        step: The number of changes applied so far.
        digest: The digest of the value, for comparison.
        shown: The value as text, for messages.
        data: The contents of the final snapshot.
    """

    what: str
    step: int
    digest: str
    shown: str = ""
    data: bytes = b""


def digest(data: bytes) -> str:
    """Return a digest of bytes, for comparison."""
    return hashlib.blake2b(data, digest_size=16).hexdigest()


def digest_all(changes: list[bytes]) -> str:
    """Return a digest of a list of changes."""
    return digest(b"".join(digest(change).encode() for change in changes))
