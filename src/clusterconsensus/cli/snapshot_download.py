"""Downloads a snapshot from a running member, for ``snapshot save``."""

import argparse
import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

from clusterconsensus.cli.backup_files import ReportingFiles
from clusterconsensus.cli.connection import admin_client
from clusterconsensus.errors import SnapshotError
from clusterconsensus.storage import backup
from clusterconsensus.storage.files import LargeFile, shortage


def fetch(options: argparse.Namespace, files: ReportingFiles, path: str) -> backup.BackupReport:
    """Download a fresh snapshot. The file appears atomically, after it has been verified.

    Raises:
        SnapshotError: the file exists or cannot be written.
        DiskFullError: the local disk is full.
        DamagedError: the downloaded snapshot is corrupt.
        ConsensusError: no member sent a snapshot.
    """
    file = Path(path)
    if os.path.lexists(file):
        raise SnapshotError(f"{file} exists already")
    temporary = file.with_name(f".{file.name}.{os.getpid()}.new")

    async def receive(size_bytes: int, chunks: AsyncIterator[bytes]) -> backup.BackupReport:
        with contextlib.closing(LargeFile(files, str(temporary))) as target:
            async for chunk in chunks:
                target.append(chunk)
                files.show("downloading", target.size_bytes, size_bytes)
            target.sync()
        return backup.inspect_backup(files, str(temporary))

    async def download() -> backup.BackupReport:
        async with admin_client(options) as admin:
            files.display.show(0, "waiting for a member to take a snapshot")
            return await admin.snapshot(receive)

    try:
        temporary.touch(0o600, exist_ok=False)  # only the owner may read the state
        report = asyncio.run(download())
        os.link(temporary, file)  # fails if the file was created in the meantime
        files.sync_directory(str(file.parent))
    except OSError as error:
        text = f"{file} cannot be written: {error.strerror}"
        raise (shortage(error, text) or SnapshotError(text)) from error
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()
    return report
