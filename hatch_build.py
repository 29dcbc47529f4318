"""Build hook that compiles the optional C part of the journal writer.

``CLUSTERCONSENSUS_COMPILED=1`` makes a failed compilation an error, which suits wheels built for
distribution, and ``0`` skips it. By default a failure gives a slower, pure Python package.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

SOURCE = "src/clusterconsensus/storage/disk_thread.c"
LIBRARY = "clusterconsensus/storage/libdisk_thread.so"


class CompileHook(BuildHookInterface[Any]):
    """Adds the library to a wheel. Only an editable installation changes the source tree."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._scratch = tempfile.TemporaryDirectory()
        if self.target_name != "wheel":
            return
        if version == "editable":
            library = Path(self.root, "src", LIBRARY)
            library.unlink(missing_ok=True)
            # Rename, so that a program that starts meanwhile never loads a partial file.
            if self._build(temporary := library.with_suffix(".new")):
                temporary.rename(library)
        elif self._build(library := Path(self._scratch.name, "library.so")):
            platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
            build_data["tag"] = f"py3-none-{platform}"
            build_data["pure_python"] = False
            build_data["force_include"][str(library)] = LIBRARY

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._scratch.cleanup()

    def _build(self, output: Path) -> bool:
        """Compile the library if it is wanted; return whether it was built."""
        wanted = os.environ.get("CLUSTERCONSENSUS_COMPILED", "")
        if sys.platform != "linux" or wanted == "0":
            return False
        error = _compile(Path(self.root, SOURCE), output)
        if error and wanted == "1":
            raise RuntimeError(f"{SOURCE} cannot be compiled: {error}")
        if error:
            self.app.display_info(
                f"using the pure Python writer; {SOURCE} failed to compile: {error}"
            )
        return not error


def _compile(source: Path, output: Path) -> str:
    """Run the C compiler; return an error message, or "" on success."""
    compiler = shlex.split(os.environ.get("CC", "")) or ["cc"]
    flags = ["-std=c11", "-O2", "-shared", "-fPIC", "-pthread", "-o", str(output)]
    try:
        result = subprocess.run([*compiler, *flags, source], capture_output=True, errors="replace")
    except OSError as error:
        return str(error)
    if result.returncode or not output.exists():
        return f"{compiler[0]} exited with {result.returncode} and built nothing. {result.stderr}"
    return ""
