"""The journal's on-disk format: segments, records, batches and checksums.

The journal is a sequence of *segment* files. Each starts with a header page that holds the disk id
and the segment number. Contiguous records follow, then preallocated zeros (``segments``).

A *record* (W1) is ::

    magic  u32     lets a reader find the records after a corrupt one
    crc    u32     of the disk's id, the segment's number, the record's offset, and all below
    kind   u8      START, PROMISE, TRUNCATE, ENTRY, TRAILER, BASE or RECOVERY
    detail u8      ENTRY: the entry's kind; TRAILER: 1 if the journal was closed cleanly;
                   RECOVERY: 1 if it begins, 0 if it ends; START: ANCHOR and RECOVERING
    owner  u16     length of the ballot owner's name
    length u32     length of the payload
    seq, instance  u64 each
    time   f64
    check  u32     ENTRY: the entry's own checksum, made by the master that created it
    group  u64     the start offset of the write that contained this record
    owner's name, payload

The checksum covers the record's location, so a misdirected or stale record is invalid.

A *batch* is an atomic sequence of records ended by a TRAILER. The trailer holds the batch number,
the record count and a checksum chained over all records so far. A batch without its trailer is
ignored, and a batch without its predecessors fails the chain check.

A *group* is the batches of one write and sync. Everything before a group was synced before the
group was written. A valid record therefore proves that all bytes before its ``group`` offset, and
all earlier segments, were once durable. This distinguishes corruption from a torn write, even for
batches without entries. The trailer's ``synced_seq`` expresses the same as a sequence, for
diagnostics.

Each segment opens with a START record that summarizes the earlier segments: the promise, the last
entry, the recovering flag, and the last batch's number and chain. Those segments can thus be
removed once a snapshot covers them. Each TRAILER repeats the promise, so that earlier corruption
cannot make the member forget it.
"""

import struct
from enum import IntEnum
from functools import lru_cache

import msgspec

from clusterconsensus.consensus.types import ZERO, Ballot, Entry, Incarnation, Position
from clusterconsensus.util.checksum import crc32, small_crc32

FORMAT_VERSION = 2
HEADER_BYTES = 4096
"""The size of a segment's header page, which is never rewritten."""
RECORD_BYTES = 52
"""The size of a record, excluding the ballot owner's name and the payload."""
CLOSED = 1
"""The ``detail`` of a trailer written by a clean close."""
ANCHOR = 1
"""A flag in a START record's ``detail``: the journal starts here; ignore earlier segments."""
RECOVERING = 2
"""A flag in a START record's ``detail``: the member was recovering from corruption."""
MAX_OWNER_BYTES = 512
"""The maximum length of a ballot owner's name, so that the closing batch fits its reserved
space.
"""

MAGIC = b"\xc5\xccr\xd7"
_SEGMENT_MAGIC = b"CCJRNL\r\n"

_RECORD = struct.Struct("<4sIBBHIQQdIQ")
_BODY = struct.Struct("<BBHIQQdIQ")
_OFFSET = struct.Struct("<Q")
_CRC = struct.Struct("<I")
_TRAILER = struct.Struct("<QIIQQ")
_START = struct.Struct("<QI")
_START_BALLOT = struct.Struct("<Q")
_HEADER = struct.Struct("<8sIQQH")

assert _RECORD.size == RECORD_BYTES
assert _BODY.size == RECORD_BYTES - 8

type Data = bytes | memoryview


class RecordKind(IntEnum):
    """The type of a journal record."""

    START = 1
    """Opens a segment: ``seq`` and ballot are the last sequence and the promise before it; the
    payload holds the last batch's number and chain, and the ballot of the last entry."""
    PROMISE = 2
    TRUNCATE = 3
    """The log is truncated from ``seq`` on."""
    ENTRY = 4
    TRAILER = 5
    """Ends a batch. ``seq`` is the log's last sequence after it; the ballot is the promise."""
    BASE = 6
    """Resets the log to start after ``seq``, whose entry had this record's ballot."""
    RECOVERY = 7
    """Marks the start or end of recovery from corruption."""


_KINDS = frozenset(int(kind) for kind in RecordKind)


class Trailer(msgspec.Struct, frozen=True, gc=False):
    """The decoded payload of a TRAILER record, which ends a batch."""

    number: int
    chain: int
    records: int
    synced_seq: int
    commit: int


class Start(msgspec.Struct, frozen=True, gc=False):
    """The journal state stored in a START record. ``ballot`` is that of the last entry."""

    number: int
    chain: int
    promised: Ballot
    last_seq: int
    ballot: Ballot
    anchor: bool
    recovering: bool


class Record(msgspec.Struct, frozen=True, gc=False):
    """A parsed journal record with a valid checksum."""

    kind: int
    detail: int
    seq: int
    instance: int
    owner: bytes
    time: float
    check: int
    group: int
    payload: Data
    crc: int
    end: int
    """The file offset just after the record."""

    def ballot(self, known: Ballot) -> Ballot:
        """Return the record's ballot, reusing the object ``known`` if equal to save memory."""
        owner = self.owner.decode()
        if self.instance == known.instance and owner == known.owner:
            return known
        return Ballot(self.instance, Incarnation(owner))

    def entry(self, known: Ballot) -> Entry:
        """Decode an ENTRY record into a log entry."""
        return Entry(
            self.seq, self.ballot(known), self.detail, self.time, bytes(self.payload), self.check
        )

    def trailer(self) -> Trailer:
        """Decode a TRAILER record."""
        return Trailer(*_TRAILER.unpack(self.payload))

    def start(self) -> Start:
        """Decode a START record."""
        payload = bytes(self.payload)
        number, chain = _START.unpack_from(payload)
        (instance,) = _START_BALLOT.unpack_from(payload, _START.size)
        owner = payload[_START.size + _START_BALLOT.size :].decode()
        return Start(
            number,
            chain,
            self.ballot(ZERO),
            self.seq,
            Ballot(instance, Incarnation(owner)),
            bool(self.detail & ANCHOR),
            bool(self.detail & RECOVERING),
        )


@lru_cache(maxsize=64)
def file_seed(disk_id: str, number: int) -> int:
    """Return the initial CRC value for the records of a segment."""
    return crc32(number.to_bytes(8, "little"), crc32(disk_id.encode()))


def parse(data: Data, at: int, offset: int, seed: int) -> Record | int:
    """Read the record that begins at ``data[at]``, which is at ``offset`` in its file.

    Returns:
        The record; or the number of bytes needed from ``at`` if ``data`` is too short; or 0 if the
        record is invalid.
    """
    if len(data) - at < RECORD_BYTES:
        return RECORD_BYTES
    (magic, crc, kind, detail, owner_length, length, seq, instance, time, check, group) = (
        _RECORD.unpack_from(data, at)
    )
    if magic != MAGIC or kind not in _KINDS:
        return 0
    size: int = RECORD_BYTES + owner_length + length
    if len(data) - at < size:
        return size
    view = memoryview(data)
    if crc32(view[at + 8 : at + size], crc32(_OFFSET.pack(offset), seed)) != crc:
        return 0
    split = at + RECORD_BYTES + owner_length
    owner = bytes(view[at + RECORD_BYTES : split])
    payload = view[split : at + size]
    return Record(
        kind, detail, seq, instance, owner, time, check, group, payload, crc, offset + size
    )


def link(chain: int, crc: int) -> int:
    """Extend the chained checksum by one record's CRC."""
    return crc32(_CRC.pack(crc), chain)


class Encoder:
    """An encoder for the records of one write. Output collects in ``chunks``, without copying.

    Arguments:
        seed: The segment's CRC seed (``file_seed``).
        offset: The byte offset of the write in the segment.
        number: The number of the preceding batch.
        chain: The chained checksum of all preceding records.
        synced_seq: The highest sequence known to be durable.
    """

    __slots__ = (
        "_group",
        "_records",
        "_seed",
        "_synced_seq",
        "chain",
        "chunks",
        "number",
        "offset",
    )

    def __init__(self, seed: int, offset: int, number: int, chain: int, synced_seq: int) -> None:
        self._seed = seed
        self._group = offset
        self._synced_seq = synced_seq
        self._records = 0
        self.offset = offset
        self.number = number
        self.chain = chain
        self.chunks: list[bytes] = []

    def _add(
        self,
        kind: RecordKind,
        seq: int,
        ballot: Ballot | None = None,
        payload: bytes = b"",
        detail: int = 0,
        time: float = 0.0,
        check: int = 0,
    ) -> None:
        instance, owner = (ballot.instance, ballot.owner.encode()) if ballot else (0, b"")
        length = len(payload)
        body = _BODY.pack(kind, detail, len(owner), length, seq, instance, time, check, self._group)
        body += owner
        crc = small_crc32(body, small_crc32(_OFFSET.pack(self.offset), self._seed))
        if length:
            crc = crc32(payload, crc)
        crc_bytes = _CRC.pack(crc)
        self.chunks += (MAGIC, crc_bytes, body, payload)
        self.chain = small_crc32(crc_bytes, self.chain)
        self.offset += 8 + len(body) + length
        self._records += 1

    def start(self, promised: Ballot, last: Position, detail: int = 0) -> None:
        """Add the START record that opens a segment."""
        payload = _START.pack(self.number, self.chain)
        payload += _START_BALLOT.pack(last.ballot.instance) + last.ballot.owner.encode()
        self._add(RecordKind.START, last.seq, promised, payload, detail)

    def promise(self, ballot: Ballot) -> None:
        """Add a record of a new, higher promise."""
        self._add(RecordKind.PROMISE, 0, ballot)

    def truncate(self, seq: int) -> None:
        """Add a record that truncates the log from ``seq`` on."""
        self._add(RecordKind.TRUNCATE, seq)

    def base(self, position: Position) -> None:
        """Add a record that empties the log and makes it start after ``position``."""
        self._add(RecordKind.BASE, position.seq, position.ballot)

    def recovery(self, recovering: bool) -> None:
        """Add a record that marks the start or end of recovery."""
        self._add(RecordKind.RECOVERY, 0, None, b"", int(recovering))

    def entry(self, entry: Entry) -> None:
        """Append an entry."""
        self._add(
            RecordKind.ENTRY,
            entry.seq,
            entry.ballot,
            entry.payload,
            entry.kind,
            entry.time,
            entry.crc,
        )

    def trailer(self, last_seq: int, commit: int, promised: Ballot, detail: int = 0) -> None:
        """Add the TRAILER record that ends the batch."""
        self.number += 1
        payload = _TRAILER.pack(self.number, self.chain, self._records, self._synced_seq, commit)
        self._add(RecordKind.TRAILER, last_seq, promised, payload, detail)
        self._records = 0


def start_bytes(promised: Ballot, last: Ballot) -> int:
    """Return the size of a START record."""
    names = len(promised.owner.encode()) + len(last.owner.encode())
    return RECORD_BYTES + _START.size + _START_BALLOT.size + names


def trailer_bytes(promised: Ballot) -> int:
    """Return the size of a TRAILER record."""
    return RECORD_BYTES + _TRAILER.size + len(promised.owner.encode())


def ballot_bytes(ballot: Ballot) -> int:
    """Return the size of a PROMISE or BASE record."""
    return RECORD_BYTES + len(ballot.owner.encode())


def entry_bytes(entry: Entry) -> int:
    """Return the size of an ENTRY record."""
    return RECORD_BYTES + len(entry.ballot.owner.encode()) + len(entry.payload)


class Header(msgspec.Struct, frozen=True):
    """The first page of a segment."""

    version: int
    number: int
    size_bytes: int
    disk_id: str


def encode_header(number: int, size_bytes: int, disk_id: str) -> bytes:
    """Encode the header page of a segment."""
    name = disk_id.encode()
    head = _HEADER.pack(_SEGMENT_MAGIC, FORMAT_VERSION, number, size_bytes, len(name)) + name
    page = head.ljust(HEADER_BYTES - 4, b"\0")
    return page + _CRC.pack(crc32(page))


def decode_header(page: bytes) -> Header | None:
    """Decode a segment's header page. Return None if it is invalid."""
    if len(page) != HEADER_BYTES or not page.startswith(_SEGMENT_MAGIC):
        return None
    if crc32(page[:-4]) != _CRC.unpack(page[-4:])[0]:
        return None
    _, version, number, size_bytes, length = _HEADER.unpack_from(page)
    name = page[_HEADER.size : _HEADER.size + length]
    return Header(version, number, size_bytes, name.decode("utf-8", "replace"))
