"""Differences between operating systems and file systems. Real file systems are mounted in private
namespaces, which requires Linux and root.
"""

import errno
import fcntl
import os
import sys
from pathlib import Path

import pytest

from clusterconsensus.storage import system
from clusterconsensus.storage.files import RealFiles
from tests.harness.commands import run_process
from tests.support.namespaces import has_namespaces

FREE = """
import sys
from clusterconsensus.storage.files import RealFiles
print(RealFiles().free_bytes(sys.argv[1]))
"""


@pytest.mark.parametrize(
    ("kind", "options", "is_full"),
    [("tmpfs", "size=0", False), ("ramfs", "mode=700", False), ("tmpfs", "size=64k", True)],
)
@pytest.mark.skipif(not has_namespaces(), reason="needs Linux and root")
def test_file_system_without_size_limit_is_not_reported_full(
    tmp_path: Path, kind: str, options: str, is_full: bool
) -> None:
    mount = f'mount -t {kind} -o {options} none "$1" && exec "$2" -c "$3" "$1"'
    words = ["sh", "-c", mount, "sh", str(tmp_path), sys.executable, FREE]
    found = run_process(["unshare", "--mount", *words], capture_output=True, text=True)
    assert found.returncode == 0, found.stderr
    assert (int(found.stdout) < 1_000_000) is is_full


def test_unsupported_directory_fsync_falls_back_to_global_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[str] = []
    answers = [errno.EINVAL, errno.EIO]

    def refuse(descriptor: int) -> None:
        raise OSError(answers.pop(0), "refused")

    monkeypatch.setattr(system, "_FULL_SYNC", None)
    monkeypatch.setattr(os, "fsync", refuse)
    monkeypatch.setattr(os, "sync", lambda: synced.append("all"))
    RealFiles().sync_directory(str(tmp_path))
    assert synced == ["all"]
    with pytest.raises(OSError, match="refused"):
        RealFiles().sync_directory(str(tmp_path))
    assert synced == ["all"], "a disk that fails is not asked again"


def test_unreadable_directory_falls_back_to_global_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[str] = []

    def deny(*_: object, **__: object) -> int:
        raise PermissionError(errno.EACCES, "only to be passed through")

    monkeypatch.setattr(os, "open", deny)
    monkeypatch.setattr(os, "sync", lambda: synced.append("all"))
    RealFiles().sync_directory(str(tmp_path))
    assert synced == ["all"]


@pytest.mark.parametrize("trouble", [0, errno.ENOTSUP, errno.EIO])
def test_macos_full_fsync_is_used_if_available(
    tmp_path: Path, trouble: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on macOS, where an ordinary one leaves the data in the drive's cache."""
    asked: list[object] = []

    def control(descriptor: int, command: int) -> int:
        assert command == 51
        asked.append("full")
        if trouble:
            raise OSError(trouble, "refused")
        return 0

    monkeypatch.setattr(system, "_FULL_SYNC", 51)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.setattr(system, "_sync", lambda descriptor: asked.append("ordinary"))
    file = RealFiles().create(str(tmp_path / "file"))
    if trouble == errno.EIO:
        with pytest.raises(OSError, match="refused"):
            file.datasync()
    else:
        file.datasync()
    file.close()
    assert asked == (["full", "ordinary"] if trouble == errno.ENOTSUP else ["full"])
