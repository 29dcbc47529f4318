"""A small in-memory file system for each member, which tests can fill.

The file systems are mounted in a private namespace. It is kept alive by a process that reads its
standard input, and therefore exits with this process in every case. Other processes access the
mounts through that process. Root is not needed if user namespaces are allowed.
"""

import os
import subprocess
import sys
from pathlib import Path
from types import TracebackType

from tests.harness.processes import Process

DISK_BYTES = 16 * 1024 * 1024

MOUNT = """
bytes=$1; shift
for place; do mount -t tmpfs -o "size=$bytes,mode=0700" none "$place" || exit; done
echo
exec cat
"""


class Disks:
    """The disks of some members. Use them in a ``with``.

    Arguments:
        base: Where they are mounted, each under its member's name.
        names: Of the members.
        size_bytes: Of each.

    Raises:
        OSError: this process may not mount anything.
    """

    def __init__(self, base: Path, names: str, size_bytes: int = DISK_BYTES) -> None:
        if sys.platform != "linux":
            raise OSError("only Linux has namespaces")
        places = [base / name for name in names]
        for place in places:
            place.mkdir(parents=True)
        become = () if os.geteuid() == 0 else ("--map-root-user",)
        self._holder = Process(
            ["unshare", "--mount", *become, "sh", "-c", MOUNT, "sh", str(size_bytes), *places],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        assert self._holder.stdout is not None
        assert self._holder.stderr is not None
        if self._holder.stdout.read(1) != b"\n":
            said = self._holder.stderr.read().decode().strip()
            self.close()
            raise OSError(f"nothing can be mounted here: {said}")
        self._base = Path(f"/proc/{self._holder.pid}/root") / base.relative_to("/")

    def __enter__(self) -> Disks:
        return self

    def __exit__(
        self, _: type[BaseException] | None, __: BaseException | None, ___: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Have them vanish."""
        self._holder.end()

    def place(self, name: str) -> Path:
        """Where a member's disk is."""
        return self._base / name

    def fill(self, name: str) -> None:
        """Take all the space that is left, and what has become free since the last time."""
        ballast = os.open(self.place(name) / "ballast", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        try:
            for size in (1 << 20, 1 << 12):
                while _is_written(ballast, size):
                    pass
        finally:
            os.close(ballast)

    def free(self, name: str) -> None:
        """Give it all back."""
        (self.place(name) / "ballast").unlink(missing_ok=True)


def _is_written(descriptor: int, size: int) -> bool:
    try:
        return os.write(descriptor, bytes(size)) == size
    except OSError:
        return False
