"""Build the distributions into ``dist/``, and run the README's programs from each.

Usage: ``python -m tools.dist ENVIRONMENT``. The virtual environment is created if it is missing.
The wheels are built from the sdist, so a file that it lacks is noticed. The tests run in a copy of
the sdist without ``src``, so they can import only what was installed.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.harness.commands import LONG_SECONDS, run_process
from tests.harness.processes import ROOT

DIST = ROOT / "dist"
IS_LINUX = sys.platform == "linux"
TOOLS = ["hatchling>=1.27", *(["auditwheel>=6", "patchelf"] if IS_LINUX else [])]
README_TESTS = ["tests/manual", "-k", "readme"]

DESCRIBE = """
import importlib.metadata, pathlib, sys, clusterconsensus

folder = pathlib.Path(clusterconsensus.__file__).parent
assert folder.is_relative_to(sys.prefix), folder
assert clusterconsensus.__version__ == importlib.metadata.version("clusterconsensus")
print((folder / "storage" / "libdisk_thread.so").exists())
"""

CHECK_DESCRIPTION = """
import pathlib, sys, tools.description

tools.description.check_description(pathlib.Path(sys.argv[1]))
"""

USE_A_STORE = """
import sys
from clusterconsensus.sync import Store

shared = {"": False, "[web]": "process"}[sys.argv[1]]
directory = f"data{sys.argv[1]}"
with Store("a", members={"a": "127.0.0.1:0"}, directory=directory, shared=shared) as store:
    assert store.counter("apples").add(2) == 2
"""


class Environment:
    """A virtual environment in which modules run."""

    def __init__(self, path: Path) -> None:
        self.python = path / "bin" / "python"
        if not self.python.exists():
            run_process([sys.executable, "-m", "venv", path], check=True, timeout=LONG_SECONDS)

    def run(self, *arguments: object, cwd: Path = ROOT, **variables: str) -> str:
        """Run the interpreter and return its output; exit with that output if it fails."""
        path = os.pathsep.join([str(self.python.parent), os.environ["PATH"]])
        done = run_process(
            [self.python, *map(str, arguments)],
            cwd=cwd,
            env=os.environ | {"PATH": path, "PYTHONPATH": ""} | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=LONG_SECONDS,
        )
        if done.returncode:
            sys.exit(f"{done.stdout}failed: python {' '.join(map(str, arguments))}")
        return done.stdout

    def install(self, *arguments: object) -> None:
        self.run("-m", "pip", "install", "--quiet", "--no-compile", *arguments)


def build(environment: Environment, scratch: Path) -> Path:
    """Fill ``dist/``, and return the unpacked sdist."""
    hatchling = ("-m", "hatchling", "build", "--target")
    shutil.rmtree(DIST, ignore_errors=True)
    environment.run(*hatchling, "sdist", "--directory", DIST)
    [sdist] = DIST.iterdir()
    run_process(["tar", "-xzf", sdist, "-C", scratch], check=True)
    [source] = scratch.iterdir()
    wheel = (*hatchling, "wheel", "--directory")
    environment.run(*wheel, DIST, cwd=source, CLUSTERCONSENSUS_COMPILED="0")
    if IS_LINUX:
        environment.run(*wheel, scratch, cwd=source, CLUSTERCONSENSUS_COMPILED="1")
        # The tag names the oldest C library that has all the symbols of the compiled code.
        environment.run("-m", "auditwheel", "repair", "--wheel-dir", DIST, *scratch.glob("*.whl"))
    return source


def check_dependencies(wheel: Path, scratch: Path) -> None:
    """Use a store with no more packages than each of the README's installations has."""
    environment = Environment(scratch / "minimal")
    for extras in ("", "[web]"):
        environment.install(f"{wheel}{extras}")
        environment.run("-c", USE_A_STORE, extras, cwd=scratch)


def main(path: Path) -> None:
    environment = Environment(path)
    environment.install(*TOOLS)
    with tempfile.TemporaryDirectory() as scratch:
        source = build(environment, Path(scratch))
        shutil.rmtree(source / "src")
        [pure] = DIST.glob("*-any.whl")
        check_dependencies(pure, Path(scratch))
        environment.install(f"{pure}[all,test]")
        for artifact in sorted(DIST.iterdir()):
            environment.run("-c", CHECK_DESCRIPTION, artifact, cwd=source)
            environment.install("--force-reinstall", "--no-deps", "--no-cache-dir", artifact)
            is_compiled = environment.run("-c", DESCRIBE, cwd=source).strip() == "True"
            if is_compiled != (IS_LINUX and artifact != pure):
                sys.exit(f"{artifact.name} {'has' if is_compiled else 'lacks'} the compiled writer")
            summary = environment.run("-m", "pytest", "-q", *README_TESTS, cwd=source)
            print(f"{artifact.name}: {summary.splitlines()[-1]}", flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
