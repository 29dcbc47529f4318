"""Simulates a slower disk: a preloaded library delays each sync of the child processes (Linux).

The library misses a program that is linked statically, drops ``LD_PRELOAD`` or writes with
``O_DSYNC``. Each durable system must therefore pass ``SlowDisk.verify`` before it is measured.
"""

import os
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from bench.support.processes import BenchError, environment
from tests.harness.commands import run_process

WRITES = 40
"""The writes of one check. Periodic syncs cannot reach this number in the same time."""


class SlowDisk:
    """The check that the delay reaches a system."""

    def __init__(self, records: Path) -> None:
        self._records = records

    def verify(self, name: str, servers: Sequence[int], write: Callable[[], object]) -> None:
        """Raise ``BenchError`` unless each ``write`` costs a delayed sync on a majority.

        ``servers`` are process ids. The syncs of a server's children count as its own.
        """
        self._records.touch()
        self._records.chmod(0o622)  # PostgreSQL may run as another user
        try:
            for _ in range(WRITES):
                write()
            syncs = Counter(map(int, self._records.read_text().split()))
        finally:
            self._records.unlink()
        counts = [syncs[pid] for pid in servers]
        if not all(counts) or sum(counts) < WRITES * (len(servers) // 2 + 1):
            raise BenchError(
                f"the sync delay did not reach {name}: its servers made {counts} delayed syncs for "
                f"{WRITES} writes. They must be linked dynamically, call fsync or fdatasync, and "
                f"be able to read {self._records.parent} (set TMPDIR)"
            )


@contextmanager
def slow_disk(delay_ms: float) -> Iterator[SlowDisk]:
    """Delay the syncs of all processes that start in the block, or raise ``BenchError``."""
    if sys.platform != "linux" or not shutil.which("cc"):
        raise BenchError("a sync delay needs Linux, and a C compiler (cc) on the PATH")
    with tempfile.TemporaryDirectory(prefix="bench-disk-") as name:
        library, records = Path(name, "slow_disk.so"), Path(name, "records")
        _compile(library, delay_ms)
        for path in (library.parent, library):
            path.chmod(0o755)
        preloaded = f"{library} {os.environ.get('LD_PRELOAD', '')}".strip()
        with patch.dict(os.environ, LD_PRELOAD=preloaded, BENCH_SYNC_RECORDS=str(records)):
            _check_loading(library)
            yield SlowDisk(records)


def _compile(library: Path, delay_ms: float) -> None:
    flags = ["-O2", "-shared", "-fPIC", f"-DDELAY_NANOSECONDS={round(delay_ms * 1e6)}"]
    source = Path(__file__).with_suffix(".c")
    done = run_process(["cc", *flags, "-o", library, source], capture_output=True)
    if done.returncode:
        raise BenchError(f"failed to compile {source}: {done.stderr.decode()}")


def _check_loading(library: Path) -> None:
    """Raise if the loader ignores the library, for which it only prints a warning."""
    command = [sys.executable, "-c", "print(open('/proc/self/maps').read())"]
    done = run_process(command, env=environment(), capture_output=True)
    if library.name.encode() not in done.stdout:
        raise BenchError(
            f"failed to preload {library}: set TMPDIR to a directory that allows executables, "
            "and has no space or colon in its path"
        )
