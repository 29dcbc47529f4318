"""Journal segment files: naming, preallocation, reading and verification.

A segment is zero-filled and synced before use, so that appends only overwrite existing blocks.
Their syncs then need no metadata update, and a full disk is detected during allocation instead of
during an append. If writes are so large that zero-filling costs more than it saves, the space is
only *reserved*, which also reads as zeros. A segment is created under a temporary name, synced and
renamed, and its directory is synced (D8), so a file with a segment's name is always complete.

Preallocation is I/O-intensive, so it can be done in slices between appends.

The segments of a replaced, corrupt journal are *set aside* under another name until the member has
recovered.

A closed segment never changes and may go unread for a long time. *Scrubbing* rereads it to find
corruption while repair is still possible. A segment is intact if it has a START, every record
matches the checksum chain, and the next segment's START continues that chain; bytes after its last
batch are then padding. The header is checked too, because otherwise only a restart would read it.
"""

import contextlib
import re
from collections.abc import Iterator

import msgspec

from clusterconsensus.errors import (
    DamagedError,
    DiskFullError,
    StorageError,
    StoragePoisonedError,
    WrongDirectoryError,
)
from clusterconsensus.storage.files import ZEROS, FileReader, Files, WritableFile, shortage
from clusterconsensus.storage.records import (
    FORMAT_VERSION,
    HEADER_BYTES,
    Data,
    Record,
    RecordKind,
    Start,
    decode_header,
    encode_header,
    file_seed,
    link,
    parse,
)

AHEAD_BYTES = 256 * 1024
"""How much of a segment is read at a time."""

_NAME = re.compile(r"journal-(\d{8,})\.log")
_SET_ASIDE = re.compile(r"damaged-(\d{8,})\.log")
_TEMPORARY = re.compile(r"journal-\d{8,}\.log\.new")


def segment_path(directory: str, number: int) -> str:
    """Return the path of a segment."""
    return f"{directory}/journal-{number:08}.log"


def segment_numbers(names: list[str]) -> list[int]:
    """Return the segment numbers in a directory listing, in ascending order."""
    return sorted(int(found[1]) for name in names if (found := _NAME.fullmatch(name)))


def set_aside_path(directory: str, number: int) -> str:
    """Return the path under which a segment of a corrupt journal is kept."""
    return f"{directory}/damaged-{number:08}.log"


def set_aside_segments(names: list[str]) -> list[int]:
    """Return the numbers of the segments set aside as corrupt, in ascending order."""
    return sorted(int(found[1]) for name in names if (found := _SET_ASIDE.fullmatch(name)))


def unfinished_segments(names: list[str]) -> list[str]:
    """Return the names of temporary segment files left by a crash."""
    return [name for name in names if _TEMPORARY.fullmatch(name)]


class NewSegment:
    """A segment file that is being preallocated.

    Arguments:
        number: The segment number.
        size_bytes: The file size, including the header.
        content: The initial bytes after the header.
        reserves: Reserve the space in one step instead of writing zeros.

    Raises:
        DiskFullError: a step ran out of space. The temporary file is removed.
        StoragePoisonedError: a write or sync failed in a step.
    """

    def __init__(
        self,
        files: Files,
        directory: str,
        disk_id: str,
        number: int,
        size_bytes: int,
        content: bytes = b"",
        *,
        reserves: bool = False,
    ) -> None:
        self._files = files
        self._directory = directory
        self._disk_id = disk_id
        self._path = segment_path(directory, number)
        self._file: WritableFile | None = None
        self._content = content
        self._reserves = reserves
        self._filled = HEADER_BYTES
        self.number = number
        self.size_bytes = size_bytes

    def advance(self, slice_bytes: int | None = None) -> bool:
        """Preallocate ``slice_bytes`` more (default: all). Return whether the segment is ready."""
        try:
            return self._advance(slice_bytes)
        except OSError as error:
            self.abandon()
            if exhausted := shortage(error, self._creation_text(f"failed: {error}")):
                raise exhausted from error
            raise StoragePoisonedError(f"{self._path}: cannot be created: {error}") from error

    def _creation_text(self, detail: str) -> str:
        return f"{self._path}: creating a journal segment of {self.size_bytes} bytes {detail}"

    def _advance(self, slice_bytes: int | None) -> bool:
        files, temporary = self._files, f"{self._path}.new"
        file = self._file
        if file is None:
            free = files.free_bytes(self._directory)
            if free < self.size_bytes:
                raise DiskFullError(self._creation_text(f"is not possible: {free} bytes are free"))
            file = self._file = files.create(temporary)
            if self._reserves:
                file.reserve(self.size_bytes)
            file.pwrite(encode_header(self.number, self.size_bytes, self._disk_id), 0)
            if self._content:
                file.pwrite(self._content, HEADER_BYTES)
                self._filled += len(self._content)
            if self._reserves:
                self._filled = self.size_bytes
        stop = self.size_bytes
        if slice_bytes is not None:
            stop = min(stop, self._filled + slice_bytes)
        while self._filled < stop:
            count = min(len(ZEROS), stop - self._filled)
            file.pwrite(memoryview(ZEROS)[:count], self._filled)
            self._filled += count
        file.datasync()
        if self._filled < self.size_bytes:
            return False
        self._file = None
        file.close()
        files.rename(temporary, self._path)
        files.sync_directory(self._directory)
        return True

    def abandon(self) -> None:
        """Close and remove the temporary file. If that fails, the next startup removes it."""
        if self._file is not None:
            self._file.close()
            self._file = None
            with contextlib.suppress(OSError):
                self._files.remove(f"{self._path}.new")


class RecordReader:
    """A reader of one segment's records, with a bounded buffer.

    Arguments:
        end: The byte offset at which reading must stop.
        ahead_bytes: How much to read at a time.
    """

    __slots__ = ("_ahead_bytes", "_base", "_data", "_end", "_files", "_path", "_seed")

    def __init__(
        self, files: FileReader, path: str, seed: int, end: int, ahead_bytes: int = AHEAD_BYTES
    ) -> None:
        self._files = files
        self._path = path
        self._seed = seed
        self._end = end
        self._ahead_bytes = ahead_bytes
        self._base = 0
        self._data: Data = b""

    def record(self, offset: int) -> Record | None:
        """Return the record at ``offset``, or None if it is incomplete or invalid."""
        need = 1
        while True:
            at = offset - self._base
            if at < 0 or at + need > len(self._data):
                if offset + need > self._end:
                    return None
                size = min(max(need, self._ahead_bytes), self._end - offset)
                self._data = self._files.read(self._path, offset, size)
                self._base = offset
                at = 0
                if len(self._data) < need:
                    return None
            found = parse(self._data, at, offset, self._seed)
            if isinstance(found, Record):
                return found
            if found <= need:
                return None
            need = found


_START_AHEAD_BYTES = 1024


class Segment(msgspec.Struct):
    """The scan results for one segment. ``used_bytes`` is the offset after its last batch."""

    number: int
    path: str
    size_bytes: int
    version: int
    used_bytes: int = HEADER_BYTES
    batches: int = 0
    entries: int = 0
    first_seq: int = 0
    last_seq: int = 0


def open_segment(
    files: FileReader, path: str, number: int, disk_id: str | None
) -> tuple[Segment, str]:
    """Check a segment's header.

    Arguments:
        disk_id: The expected disk id, or None to accept any.

    Returns:
        The segment, not yet scanned, and its disk id.

    Raises:
        DamagedError: the header is corrupt or belongs to another segment.
        WrongDirectoryError: the segment has another disk id or format version.
        OSError: the file cannot be read.
    """
    header = decode_header(files.read(path, 0, HEADER_BYTES))
    if header is None:
        raise DamagedError(f"{path}: the header, at offset 0, is corrupt")
    if header.version != FORMAT_VERSION:
        raise WrongDirectoryError(
            f"{path}: has format version {header.version}; this program reads version "
            f"{FORMAT_VERSION}"
        )
    if disk_id is None:
        disk_id = header.disk_id
    if header.disk_id != disk_id:
        raise WrongDirectoryError(
            f"{path}: belongs to disk {header.disk_id}; this directory is disk {disk_id}"
        )
    size = files.size(path)
    if header.number != number or header.size_bytes != size:
        raise DamagedError(
            f"{path}: is segment {header.number} of {header.size_bytes} bytes by its header, "
            f"but segment {number} of {size} bytes by its name and size"
        )
    return Segment(number, path, size, header.version), disk_id


def last_anchor(files: Files, directory: str, numbers: list[int], disk_id: str | None) -> int:
    """Return the index in ``numbers`` of the last segment marked ANCHOR, or 0 if none is."""
    for index in range(len(numbers) - 1, 0, -1):
        start = read_start(files, segment_path(directory, numbers[index]), numbers[index], disk_id)
        if start is not None and start.anchor:
            return index
    return 0


def read_start(files: FileReader, path: str, number: int, disk_id: str | None) -> Start | None:
    """Return a segment's START record, or None if it is missing or unreadable."""
    try:
        if disk_id is None:
            header = decode_header(files.read(path, 0, HEADER_BYTES))
            disk_id = header.disk_id if header is not None else ""
        seed = file_seed(disk_id, number)
        reader = RecordReader(files, path, seed, files.size(path), _START_AHEAD_BYTES)
        record = reader.record(HEADER_BYTES)
    except OSError:
        return None  # a full read of the segment reports the error
    return record.start() if record is not None and record.kind == RecordKind.START else None


def scrub(files: Files, directory: str, disk_id: str, number: int, max_bytes: int) -> Iterator[int]:
    """Verify a closed segment in steps of about ``max_bytes``, yielding each step's size.

    The following segment must be in use.

    Raises:
        DamagedError: the segment is corrupt or missing.
    """
    path = segment_path(directory, number)
    next_path = segment_path(directory, number + 1)
    last_seq = 0
    try:
        open_segment(files, path, number, disk_id)
        reader = RecordReader(
            files, path, file_seed(disk_id, number), files.size(path), max(4096, max_bytes)
        )
        following = read_start(files, next_path, number + 1, disk_id)
        start: Start | None = None
        batch = chain = records = 0
        offset = valid_end = reported = HEADER_BYTES
        while (record := reader.record(offset)) is not None:
            if record.kind == RecordKind.START:
                start = record.start()
                batch = start.number
                chain = start.chain
                last_seq = start.last_seq
            if record.kind == RecordKind.TRAILER:
                trailer = record.trailer()
                if (trailer.number, trailer.chain, trailer.records) != (batch + 1, chain, records):
                    break
                batch += 1
                records = 0
                valid_end = record.end
                last_seq = record.seq
            else:
                records += 1
            chain = link(chain, record.crc)
            offset = record.end
            if offset - reported >= max_bytes:
                yield offset - reported
                reported = offset
    except (OSError, StorageError) as error:
        raise DamagedError(f"{path}: cannot be read after sequence {last_seq}: {error}") from error
    why = ""
    if start is None or valid_end != offset:
        why = "detected by scrubbing"
    elif following is None or (following.number, following.chain) != (batch, chain):
        why = f"{next_path} does not continue from it"
    if why:
        raise DamagedError(
            f"{path}: corrupt journal: no valid batch at offset {valid_end}, after sequence "
            f"{last_seq}: {why}"
        )
    yield offset - reported
