"""The virtual environments of the hosts, into which the library is installed from wheels."""

import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.harness.processes import ROOT
from tests.system.rehearsal.commands import StepError, run

FIRST_RELEASE = "feb44111"  # 0.18.0
FIRST_LEVEL = 11
SHOP = Path(__file__).with_name("shop")


class Installation:
    """Builds the wheels of ``FIRST_RELEASE`` and of the checkout, and the virtualenvs.

    Each host begins with a virtualenv of its own, which has the first release. The next one, which
    all hosts share, is ready in advance, as if it was built elsewhere.
    """

    def __init__(self, base: Path, hosts: str) -> None:
        self.programs = {host: base / f"venv-{host}" / "bin" for host in hosts}
        self._next_programs = base / "next-venv" / "bin"
        self.application = shutil.copytree(SHOP, base / "application/shop")
        source, archive = base / FIRST_RELEASE, base / "source.tar"
        source.mkdir()
        run("git", "archive", "--output", archive, FIRST_RELEASE, cwd=ROOT)
        run("tar", "-xf", archive, "-C", source)
        first, self._current = _wheel(source, base / "first"), _wheel(ROOT, base / "current")
        wheels = dict.fromkeys(self.programs.values(), first) | {self._next_programs: self._current}
        with ThreadPoolExecutor() as pool:
            list(pool.map(_create, wheels, wheels.values()))

    def upgrade(self, host: str) -> None:
        """Install the checkout's wheel over a host's first one."""
        before = self.version(host)
        _pip(self.programs[host], "--upgrade", f"{self._current}[web]")
        if self.version(host) == before:
            raise StepError(f"pip has kept {before} on {host}")

    def switch(self, host: str) -> Path:
        """Make the next virtualenv a host's current one, and return the folder of its first."""
        old, self.programs[host] = self.programs[host], self._next_programs
        return old.parent

    def version(self, host: str) -> str:
        """Return the version of a host's library."""
        return run(self.programs[host] / "clusterconsensus", "--version").split()[-1]


def _create(programs: Path, wheel: Path) -> None:
    run(sys.executable, "-m", "venv", "--without-pip", programs.parent)
    _pip(programs, f"{wheel}[web]", "flask", "gunicorn")


def _pip(programs: Path, *arguments: str) -> None:
    run(sys.executable, "-m", "pip", "--python", programs / "python", "install", *arguments)


def _wheel(source: Path, folder: Path) -> Path:
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder, cwd=source)
    (wheel,) = folder.glob("*.whl")
    return wheel
