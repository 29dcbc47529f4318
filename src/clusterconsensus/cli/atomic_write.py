"""Atomic file writes."""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn


def check_writable(path: Path, option: str, refuse: Callable[[str], NoReturn]) -> None:
    """Check before a long run that its output file can be written."""
    directory = path.parent
    if str(path) == "-":
        refuse(f"{option} cannot write to standard output: give a file name")
    if path.is_dir():
        refuse(f"{option}: {path} is a directory")
    if not directory.is_dir():
        refuse(f"{option}: there is no directory {directory}")
    if not os.access(directory, os.W_OK):
        refuse(f"{option}: {directory} cannot be written to")


def write_text(path: Path, text: str, mode: int = 0o666) -> None:
    """Like ``write_bytes``, in UTF-8."""
    write_bytes(path, text.encode(), mode)


def write_bytes(path: Path, content: bytes, mode: int = 0o666) -> None:
    """Replace a file atomically. ``mode`` has the same meaning as for ``os.open``.

    Raises:
        OSError: the write failed; the temporary file was removed.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}.new")
    try:
        temporary.touch(mode, exist_ok=False)
        temporary.write_bytes(content)
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise
