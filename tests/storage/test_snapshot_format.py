"""The snapshot file format: its bytes are stable, and any modification is detected."""

import struct
from collections.abc import Callable
from pathlib import Path
from zlib import crc32

import msgspec
import pytest

from clusterconsensus.consensus.types import Configuration, Position
from clusterconsensus.errors import DamagedError, WrongDirectoryError
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.storage import snapshot_format
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.snapshot_format import (
    CHUNK_BYTES,
    MORE,
    SnapshotFile,
    SnapshotHead,
    SnapshotRecordKind,
    encode,
    examine,
)
from clusterconsensus.storage.snapshot_store import SnapshotStore, snapshot_path
from tests.storage.model import PATH, ballot, entries
from tests.storage.snapshots import SESSIONS, STATE, disk, file_bytes, head, write_raw

GOLDEN = Path(__file__).parent / "golden" / "snapshot-v1.snap"


def test_the_golden_file_is_written_and_read_byte_for_byte() -> None:
    data = b"".join(encode(head(7), SESSIONS, [STATE[:100], STATE[100:]], entries(8, 2, 2)))
    assert data == GOLDEN.read_bytes()
    found, back, totals = examine(RealFiles(), str(GOLDEN))
    assert found.position == Position(ballot(2), 7)
    assert found.size_bytes == len(data)
    assert (totals.sessions, totals.state_bytes, totals.entries) == (3, 512, 2)
    assert back.configuration.initial is None, "the state says it already"
    assert back.configuration.seats == head(7).configuration.seats
    assert (back.checksum, back.time, back.level, back.cluster_id) == (0xFEED, 1000.5, 2, "c1")
    file = SnapshotFile(RealFiles(), str(GOLDEN))
    items = list(file.items())
    assert [content for kind, content in items if kind == SnapshotRecordKind.SESSION] == SESSIONS
    assert b"".join(content for kind, content in items if kind == SnapshotRecordKind.STATE) == STATE
    kept = [file.entry(content) for kind, content in items if kind == SnapshotRecordKind.ENTRY]
    assert kept == list(entries(8, 2, 2))


@pytest.mark.slow
def test_any_flipped_byte_and_any_truncation_is_found() -> None:
    data = GOLDEN.read_bytes()
    files = disk()
    path = f"{PATH}/some.snap"
    for offset in range(len(data)):
        for flip in (0x01, 0x80, 0xFF):
            changed = bytearray(data)
            changed[offset] ^= flip
            write_raw(files, path, bytes(changed))
            with pytest.raises(DamagedError, match=r"some\.snap"):
                examine(files, path)
    for size in range(len(data)):
        write_raw(files, path, data[:size])
        with pytest.raises(DamagedError, match=r"some\.snap"):
            examine(files, path)
    write_raw(files, path, data + b"\0")
    with pytest.raises(DamagedError, match=f"offset {len(data)}: unexpected data after the end"):
        examine(files, path)


def pieces_of(data: bytes) -> tuple[bytes, list[bytes]]:
    """Split a file into its header and chunks."""
    length = int.from_bytes(data[12:16], "little")
    at = 20 + length
    start, found = data[:at], []
    while at < len(data):
        size = 9 + int.from_bytes(data[at + 1 : at + 5], "little")
        found.append(data[at : at + size])
        at += size
    return start, found


def test_missing_duplicate_reordered_or_foreign_chunk_is_detected() -> None:
    state = bytes(3 * CHUNK_BYTES)  # three equal pieces
    start, chunks = pieces_of(file_bytes(7, state))
    _, others = pieces_of(file_bytes(8, state))
    assert len(chunks) == 7
    files = disk()
    path = f"{PATH}/some.snap"
    wrong = [[*chunks[:place], *chunks[place + 1 :]] for place in range(len(chunks))]
    wrong += [[*chunks[:place], chunks[place], *chunks[place:]] for place in range(len(chunks))]
    wrong += [
        [*chunks[:place], chunks[place + 1], chunks[place], *chunks[place + 2 :]]
        for place in range(len(chunks) - 1)
    ]
    wrong += [[*chunks[:place], others[place], *chunks[place + 1 :]] for place in range(7)]
    for found in wrong:
        write_raw(files, path, start + b"".join(found))
        with pytest.raises(DamagedError):
            examine(files, path)
    write_raw(files, path, start + b"".join(chunks))
    examine(files, path)


def test_encoding_is_independent_of_input_chunk_sizes() -> None:
    state = bytes(range(251)) * 4000
    whole = b"".join(encode(head(7), SESSIONS, state))
    for size in (1000, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, len(state)):
        parts = [state[at : at + size] for at in range(0, len(state), size)]
        assert b"".join(encode(head(7), SESSIONS, [b"", *parts, b""])) == whole
    _, chunks = pieces_of(whole)
    assert max(map(len, chunks)) <= CHUNK_BYTES + 9
    assert b"".join(encode(head(7), [], memoryview(b""))) == b"".join(encode(head(7), [], []))


@pytest.mark.slow
def test_large_sessions_and_entries_are_split_and_joined() -> None:
    files = disk()
    path = f"{PATH}/some.snap"
    for size in (CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES, 3_000_001):
        sessions = [b"s" * size, b"between", b"t" * size]
        large = entries(8, 2, 2, size)
        parts = list(encode(head(7), sessions, b"", large))
        assert max(map(len, parts)) <= CHUNK_BYTES + 9
        write_raw(files, path, b"".join(parts))
        file = SnapshotFile(files, path)
        items = list(file.items())
        assert [
            content for kind, content in items if kind == SnapshotRecordKind.SESSION
        ] == sessions
        assert [
            file.entry(each) for kind, each in items if kind == SnapshotRecordKind.ENTRY
        ] == list(large)


def test_newer_format_version_is_refused_and_file_is_kept(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    files = disk()
    with monkeypatch.context() as future:
        future.setattr(snapshot_format, "FORMAT_VERSION", 3)
        data = file_bytes(7)
    path = snapshot_path(PATH, 7)
    write_raw(files, path, data)
    with pytest.raises(WrongDirectoryError, match="has format version 3; this program reads"):
        SnapshotStore(files, PATH).open()
    assert files.list_directory(PATH) == [path.rpartition("/")[2]]


def test_invalid_content_with_valid_checksum_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    files = disk()
    path = f"{PATH}/some.snap"
    cases: list[Callable[[], bytes]] = [
        lambda: b"".join(encode(head(-1), [], b"")),
        lambda: b"".join(
            encode(
                SnapshotHead(
                    cluster="shop",
                    cluster_id="",
                    member_id="a",
                    position=Position(ballot(1), 3),
                    configuration_seq=4,
                    configuration=Configuration(),
                    time=0.0,
                    checksum=0,
                ),
                [],
                b"",
            )
        ),
    ]
    for case in cases:
        write_raw(files, path, case())
        with pytest.raises(DamagedError, match="inconsistent sequences"):
            examine(files, path)
    with monkeypatch.context() as other:
        other.setattr(snapshot_format, "_encode_head", lambda head: b"\xc1")
        write_raw(files, path, file_bytes(7))
    with pytest.raises(DamagedError, match="the header is corrupt"):
        examine(files, path)
    write_raw(files, path, b"#!/bin/sh\n" * 10)
    with pytest.raises(DamagedError, match="is not a snapshot"):
        examine(files, path)
    with monkeypatch.context() as other:
        other.setattr(snapshot_format, "CHUNK_BYTES", 2 * 1024 * 1024)
        write_raw(files, path, file_bytes(7, bytes(2 * 1024 * 1024)))
    with pytest.raises(DamagedError, match="invalid chunk header"):
        examine(files, path)


def test_wrong_chunk_order_with_valid_checksums_is_detected() -> None:
    files = disk()
    path = f"{PATH}/some.snap"
    start, _ = pieces_of(file_bytes(7))
    crc = int.from_bytes(start[16:20], "little")
    wrong: list[list[tuple[int, bytes]]] = [
        [(SnapshotRecordKind.STATE, b"state"), (SnapshotRecordKind.SESSION, b"session")],
        [(SnapshotRecordKind.ENTRY, b"entry"), (SnapshotRecordKind.STATE, b"state")],
        [
            (SnapshotRecordKind.SESSION | MORE, b"half a session"),
            (SnapshotRecordKind.STATE, b"state"),
        ],
        [(SnapshotRecordKind.SESSION | MORE, b"half a session"), (SnapshotRecordKind.END, b"")],
        [(SnapshotRecordKind.STATE | MORE, b"state"), (SnapshotRecordKind.STATE, b"state")],
        [(SnapshotRecordKind.END | MORE, b""), (SnapshotRecordKind.END, b"")],
    ]
    for chunks in wrong:
        chain, data = crc, start
        for kind, content in chunks:
            checked = struct.pack("<BI", kind, len(content))
            chain = crc32(content, crc32(checked, chain))
            data += checked + struct.pack("<I", chain) + content
        write_raw(files, path, data)
        with pytest.raises(DamagedError, match=r"out of order|invalid continuation flag"):
            examine(files, path)


@pytest.mark.essential
def test_snapshot_of_a_higher_feature_level_is_refused_and_kept() -> None:
    files = disk()
    path = snapshot_path(PATH, 7)
    newer = msgspec.structs.replace(head(7), level=FEATURE_LEVEL + 1)
    write_raw(files, path, b"".join(encode(newer, [], b"state")))
    with pytest.raises(WrongDirectoryError, match="install the newer release again"):
        SnapshotStore(files, PATH).open()
    assert files.list_directory(PATH) == [path.rpartition("/")[2]]
