"""Earlier releases of the library, for comparisons."""

from pathlib import Path

from bench.support.processes import BenchError
from tests.harness.commands import run_process
from tests.harness.processes import ROOT


def source_of(commit: str, directory: Path) -> Path:
    """Unpack the source of a commit in a directory, and return its path."""
    command = ["git", "archive", commit, "src"]
    archive = run_process(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        raise BenchError(f"this clone lacks {commit}: run 'git fetch --unshallow'")
    run_process(["tar", "-x"], input=archive.stdout, cwd=directory, check=True)
    return directory / "src"
