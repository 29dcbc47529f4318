"""File access for the backup commands: progress on a terminal, and ``-`` for standard streams.

A backup is read several times, and must be verified before it is passed on. A stream therefore goes
through a temporary file.
"""

from __future__ import annotations

import os
import shutil
import stat
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from clusterconsensus.cli.progress import Progress, progress
from clusterconsensus.errors import ConsensusError, SettingsError, SnapshotError
from clusterconsensus.storage.files import RealFiles, shortage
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
    """Provide a path to read from. For ``-``, it has the content of standard input."""
    if name != STREAM:
        yield name
        return
    if sys.stdin is None or sys.stdin.isatty():
        raise SettingsError("'-' needs a file or a pipe as standard input: redirect it")
    with _temporary("standard input") as path:
        with open(path, "wb") as target:
            shutil.copyfileobj(sys.stdin.buffer, target, MIB)
        yield path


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
        text = f"failed to copy the backup between {stream} and a file in TMPDIR: {error}"
        raise (shortage(error, text) or SnapshotError(text)) from error
