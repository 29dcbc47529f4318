"""The virtual environments of the hosts, into which the library is installed from wheels."""

from __future__ import annotations

import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from rehearsal.commands import StepError, run

ROOT = Path(__file__).parent.parent
FIRST_RELEASE = "1c0359d"  # 0.5.0


class Installation:
    """Builds the wheels of ``FIRST_RELEASE`` and of the checkout, and a virtualenv for each.

    The hosts begin with the first. The second is ready in advance, as if it was built elsewhere.
    """

    def __init__(self, base: Path) -> None:
        self.programs = base / "venv" / "bin"
        self._next_programs = base / "next-venv" / "bin"
        self.application = shutil.copytree(ROOT / "rehearsal" / "shop", base / "application/shop")
        source, archive = base / FIRST_RELEASE, base / "source.tar"
        source.mkdir()
        run("git", "archive", "--output", archive, FIRST_RELEASE, cwd=ROOT)
        run("tar", "-xf", archive, "-C", source)
        first, self._current = _wheel(source, base / "first"), _wheel(ROOT, base / "current")
        with ThreadPoolExecutor() as pool:
            libraries = (f"{first}[web]", f"{self._current}[web]")
            list(pool.map(_create, (self.programs, self._next_programs), libraries))

    def upgrade(self) -> None:
        """Install the checkout's wheel over the first."""
        before = self.version()
        _pip(self.programs, "--upgrade", f"{self._current}[web]")
        if self.version() == before:
            raise StepError(f"pip has kept {before}")

    def switch(self) -> Path:
        """Make the second virtualenv the current one, and return the folder of the first."""
        old, self.programs = self.programs, self._next_programs
        return old.parent

    def version(self) -> str:
        """Return the name and version of the installed library."""
        return run(self.programs / "clusterconsensus", "--version").strip()


def _create(programs: Path, library: str) -> None:
    run(sys.executable, "-m", "venv", "--without-pip", programs.parent)
    _pip(programs, library, "flask", "gunicorn")


def _pip(programs: Path, *arguments: str) -> None:
    run(sys.executable, "-m", "pip", "--python", programs / "python", "install", *arguments)


def _wheel(source: Path, folder: Path) -> Path:
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder, cwd=source)
    (wheel,) = folder.glob("*.whl")
    return wheel
