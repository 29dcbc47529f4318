"""The binary file from which ``State.install`` reads a snapshot."""

import io
from collections.abc import Buffer, Callable
from typing import BinaryIO

BUFFER_BYTES = 64 * 1024
MAX_ALLOCATION_BYTES = 16 * 1024 * 1024
"""A larger read is split, because ``BufferedReader`` allocates the requested size in advance."""


class _Source(io.RawIOBase):
    """A raw stream over any reader, which remembers the reader's first error."""

    def __init__(self, reader: io.Reader[bytes]) -> None:
        self._reader = reader
        self._offset = 0
        self.error: Exception | None = None

    def readable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._offset

    def readall(self) -> bytes:
        return self._read(-1)

    def readinto(self, buffer: Buffer, /) -> int:
        with memoryview(buffer) as view:
            data = self._read(len(view))
            view[: len(data)] = data
        return len(data)

    def _read(self, size: int) -> bytes:
        if self.error is not None:
            raise self.error
        try:
            data = self._reader.read(size)
        except Exception as error:
            self.error = error
            raise
        self._offset += len(data)
        return data


class _SnapshotFile(io.BufferedReader):
    """A buffered file that accepts a read of any size."""

    def read(self, size: int | None = -1, /) -> bytes:
        if size is None or size < 0:
            return super().read()
        if size <= MAX_ALLOCATION_BYTES:
            return super().read(size)
        parts = []
        while part := super().read(min(size, MAX_ALLOCATION_BYTES)):
            parts.append(part)
            size -= len(part)
        return b"".join(parts)


def install_snapshot(
    install: Callable[[BinaryIO], object], content: bytes | io.Reader[bytes]
) -> None:
    """Call a state's ``install`` with a read-only binary file that cannot seek, and close the file.

    Raises:
        Exception: what ``install`` raised. An error of ``content``, such as a wrong checksum, takes
            precedence, even if ``install`` has caught it.
    """
    source = _Source(io.BytesIO(content) if isinstance(content, bytes) else content)
    try:
        with source:  # not the buffered file, which ``install`` may detach
            install(_SnapshotFile(source, BUFFER_BYTES))
    except Exception:
        if source.error is None:
            raise
    if source.error is not None:
        raise source.error
