"""File access for the backup commands: progress on a terminal, and ``-`` for standard streams.

A backup is read several times, and must be verified before it is passed on. A stream therefore goes
through a temporary file. Input is verified as it arrives, so that a stream that is no backup cannot
fill the disk.
"""

import os
import shutil
import stat
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO

from clusterconsensus.cli.progress import Progress, progress
from clusterconsensus.errors import ConsensusError, SettingsError, SnapshotError
from clusterconsensus.storage.files import RealFiles, shortage
from clusterconsensus.storage.snapshot_format import examine
from clusterconsensus.util.limited_input import is_stream, open_input
from clusterconsensus.util.printable import printable

STREAM = "-"
MIB = 1024 * 1024


class ReportingFiles(RealFiles):
    """The real file system, with a display of how far each large file has been read."""

    def __init__(self, display: Progress) -> None:
        self.display = display
        self._passes: Counter[str] = Counter()

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        data = super().read(path, offset, size)
        if len(data) >= MIB // 4:
            self._passes[path] += offset == 0
            task = f"reading {printable(os.path.basename(path))}, pass {self._passes[path] or 1}"
            self.show(task, offset + len(data), self.size(path))
        return data

    def show(self, task: str, done_bytes: int, total_bytes: int) -> None:
        """Show the progress of a task. A total of 0 means that it is unknown."""
        total = f" of {total_bytes / MIB:,.0f}" if total_bytes else ""
        part = done_bytes / total_bytes if total_bytes else 0.0
        self.display.show(part, f"{task}: {done_bytes / MIB:,.0f}{total} MiB")


@contextmanager
def reporting_files() -> Iterator[ReportingFiles]:
    """Provide files that show their progress on standard error, if that is a terminal."""
    with progress(1.0, quiet=not sys.stderr.isatty(), stream=sys.stderr) as display:
        yield ReportingFiles(display)


@contextmanager
def output_file(name: str) -> Iterator[str]:
    """Provide a path to write to. For ``-``, copy it to standard output if the block succeeds."""
    if name != STREAM:
        yield name
        return
    if sys.stdout.isatty():
        raise SettingsError("'-' needs a file or a pipe as standard output: redirect it")
    output = os.fstat(sys.stdout.fileno())
    if os.path.samestat(output, os.fstat(2)) and not stat.S_ISCHR(output.st_mode):  # /dev/null
        raise SettingsError("messages would corrupt the backup: redirect standard error elsewhere")
    with _temporary("standard output") as path:
        yield path
        # A buffer of its own: after a failure, Python would flush that of sys.stdout again.
        with open(path, "rb") as source, open(sys.stdout.fileno(), "wb", closefd=False) as target:
            shutil.copyfileobj(source, target, MIB)
            target.flush()
            if stat.S_ISREG(output.st_mode):
                os.fsync(target.fileno())


@contextmanager
def input_file(name: str) -> Iterator[str]:
    """Provide a path to read from. For ``-`` or a pipe, it has a copy of that stream."""
    if name == STREAM:
        if sys.stdin is None or sys.stdin.isatty():
            raise SettingsError("'-' needs a file or a pipe as standard input: redirect it")
        with _temporary("standard input") as path:
            _receive(sys.stdin.buffer, path, "standard input")
            yield path
    elif is_stream(name):
        with _temporary(name) as path:
            with open_input(name) as source:
                _receive(source, path, name)
            yield path
    else:
        yield name


def _receive(source: BinaryIO, path: str, stream: str) -> None:
    """Copy a backup to a file, and stop at its first invalid record."""
    with open(path, "wb") as target:
        examine(_ArrivingFile(source, target, stream), path)


class _ArrivingFile(RealFiles):
    """A file that is copied from a stream only as far as it is read."""

    def __init__(self, source: BinaryIO, target: BinaryIO, stream: str) -> None:
        self._source = source
        self._target = target
        self._stream = stream

    def read(self, path: str, offset: int = 0, size: int | None = None) -> bytes:
        assert size is not None
        try:
            while self._target.tell() < offset + size and (data := self._source.read(MIB)):
                self._target.write(data)
            self._target.flush()
        except OSError as error:  # the reader would report a corrupt backup
            raise _copy_error(self._stream, error) from error
        return super().read(path, offset, size)


@contextmanager
def _temporary(stream: str) -> Iterator[str]:
    """Provide a path in a private directory, which is removed afterwards."""
    try:
        with tempfile.TemporaryDirectory(prefix="clusterconsensus-") as directory:
            yield (path := os.path.join(directory, "backup"))
    except ConsensusError as error:
        error.args = (str(error).replace(path, stream),)
        raise
    except BrokenPipeError:
        raise
    except OSError as error:
        raise _copy_error(stream, error) from error


def _copy_error(stream: str, error: OSError) -> ConsensusError:
    text = f"failed to copy the backup between {stream} and a file in TMPDIR: {error}"
    return shortage(error, text) or SnapshotError(text)
