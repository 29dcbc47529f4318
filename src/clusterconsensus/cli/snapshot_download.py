"""Downloads a snapshot from a running member, for ``snapshot save``."""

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
    """Download a fresh snapshot. The file appears atomically, after it has been verified.

    Raises:
        SnapshotError: the file exists or cannot be written.
        DamagedError: the downloaded snapshot is corrupt.
        ConsensusError: no member sent a snapshot.
    """
    files, file = RealFiles(), Path(options.file)
    if os.path.lexists(file):
        raise SnapshotError(f"{file} exists already")
    temporary = file.with_name(f".{file.name}.{os.getpid()}.new")
    try:
        temporary.touch(0o600, exist_ok=False)  # only the owner may read the state
        asyncio.run(_receive(options, LargeFile(files, str(temporary))))
        backup.inspect_backup(files, str(temporary))
        os.link(temporary, file)  # fails if the file was created in the meantime
        files.sync_directory(str(file.parent))
    except OSError as error:
        raise SnapshotError(f"{file} cannot be written: {error.strerror}") from error
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()
    return backup.inspect_backup(files, str(file))


async def _receive(options: argparse.Namespace, file: LargeFile) -> None:
    with contextlib.closing(file):
        async with admin_client(options) as admin, aclosing(admin.snapshot()) as chunks:
            async for chunk in chunks:
                file.append(chunk)
            file.sync()
