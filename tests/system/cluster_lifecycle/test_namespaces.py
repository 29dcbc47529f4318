"""Members in containers, whose process ids are meaningless outside. Requires Linux and root."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from clusterconsensus import DirectoryInUseError
from clusterconsensus.cli import main
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.identity import open_directory
from tests.harness.processes import PIPES, ROOT, Process
from tests.support.namespaces import has_namespaces

pytestmark = pytest.mark.skipif(not has_namespaces(), reason="needs Linux and root")

HOLDER = """
import os, sys
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.identity import open_directory
from tests.storage.model import DISK, open_journal
directory = open_directory(RealFiles(), sys.argv[1], "shop", "a", DISK)
open_journal(RealFiles(), sys.argv[1])
print(os.getpid(), flush=True)
sys.stdin.read()
"""


@contextmanager
def held_in_a_container(path: str) -> Iterator[None]:
    """A directory is held by process 1 of another process namespace."""
    command = ["unshare", "--pid", "--fork", "--mount-proc", sys.executable, "-c", HOLDER, path]
    with Process(command, is_group=True, text=True, cwd=ROOT, **PIPES) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "1\n"
        yield
        assert holder.finish(20) == 0


@pytest.mark.slow
def test_directory_lock_held_in_another_container_is_respected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = str(tmp_path / "a")
    recover = ["recover", path, str(tmp_path / "new"), "--cluster=shop", "--member=a"]
    recover += ["--address=127.0.0.1:1", "--accept-loss"]
    with held_in_a_container(path):
        assert main(recover) == 2
        assert "in use by process 1 of another container" in capsys.readouterr().err
        assert not (tmp_path / "new").exists()
        main(["inspect", path])
        assert "in use by process 1 of another" in capsys.readouterr().out
        with pytest.raises(DirectoryInUseError, match="process 1 of another container"):
            open_directory(RealFiles(), path, "shop", "a", "")
    assert RealFiles().lock_holder(f"{path}/lock") == ""
    # The stale pid now belongs to another process: process 1, or this one.
    Path(path, "lock").write_text(f"{os.getpid()}\n")
    main(recover)
    assert "nothing can be recovered: it has never belonged to a cluster" in capsys.readouterr().err
