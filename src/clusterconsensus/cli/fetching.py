"""``snapshot save`` without a directory: a running member gives its state."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
from contextlib import aclosing
from pathlib import Path

from clusterconsensus.cli.connection import admin_client
from clusterconsensus.errors import SnapshotError
from clusterconsensus.storage import backup
from clusterconsensus.storage.files import LargeFile, RealFiles


def fetch(options: argparse.Namespace) -> backup.BackupReport:
    """Write a fresh snapshot of a running member to a file, which appears whole and verified, or
    not at all.

    Raises:
        SnapshotError: the file exists or cannot be written.
        DamagedError: what came is damaged.
        ConsensusError: nobody gave a snapshot.
    """
    files, file = RealFiles(), Path(options.file)
    if os.path.lexists(file):
        raise SnapshotError(f"{file} exists already")
    temporary = file.with_name(f".{file.name}.{os.getpid()}.new")
    try:
        temporary.touch(0o600, exist_ok=False)  # nobody else may read the state
        asyncio.run(_receive(options, LargeFile(files, str(temporary))))
        backup.inspect_backup(files, str(temporary))
        os.link(temporary, file)  # refuses to replace what came to be there meanwhile
        files.sync_directory(str(file.parent))
    except OSError as error:
        raise SnapshotError(f"{file} cannot be written: {error.strerror}") from error
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()
    return backup.inspect_backup(files, str(file))


async def _receive(options: argparse.Namespace, file: LargeFile) -> None:
    with contextlib.closing(file):
        async with admin_client(options) as reach, aclosing(reach.snapshot()) as pieces:
            async for piece in pieces:
                file.append(piece)
            file.sync()
