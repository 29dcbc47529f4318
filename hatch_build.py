"""Build hooks that derive the description, and compile the optional C part of the journal writer.

``CLUSTERCONSENSUS_COMPILED=1`` makes a failed compilation an error, which suits wheels built for
distribution, and ``0`` skips it. By default a failure gives a slower, pure Python package.
"""

import os
import re
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

SOURCE = "src/clusterconsensus/storage/disk_thread.c"
LIBRARY = "clusterconsensus/storage/libdisk_thread.so"

INSTALLATION = """The `make` commands, and the folders `docs` and `examples`, are in the source
distribution. Install the package"""
DOCUMENTATION = """## Documentation

The source distribution contains the manual, which begins at `docs/index.md`, and `CHANGELOG.md`.
`make docs` builds the manual, with search and the API reference. The license is Apache 2.0.
"""
CODE_OR_LINK = re.compile(r"```.*?```|`[^`]*`|\[([^][]+)\]\((?!https?:)([^)#]*)[^)]*\)", re.DOTALL)


class DescriptionHook(MetadataHookInterface):
    """Adapts the README to a package index, where relative links and images would be dead."""

    def update(self, metadata: dict[str, Any]) -> None:
        text = Path(self.root, "README.md").read_text(encoding="utf-8")
        text = text.partition("## Documentation\n")[0] + DOCUMENTATION
        text = text.replace("In a checkout of this repository,", INSTALLATION)
        text = re.sub(r"(pip install '?)\.", r"\1clusterconsensus", text)
        text = re.sub(r"^!\[.*\n\n", "", text, flags=re.MULTILINE)
        text = CODE_OR_LINK.sub(_without_link, text)
        metadata["readme"] = {"content-type": "text/markdown", "text": text}


def _without_link(found: re.Match[str]) -> str:
    """Return code unchanged, and a link as its label and the name of its file."""
    label, path = found.groups()
    if label is None:
        return found[0]
    is_named_in_paragraph = path in found.string[: found.end(1)].rpartition("\n\n")[2]
    return label if is_named_in_paragraph else f"{label} (`{path}`)"


class CompileHook(BuildHookInterface[Any]):
    """Adds the library to a wheel. Only an editable installation changes the source tree."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._scratch = tempfile.TemporaryDirectory()
        if self.target_name != "wheel":
            return
        if version == "editable":
            library = Path(self.root, "src", LIBRARY)
            # Rename, so that a program that starts meanwhile always finds a complete file.
            if self._build(temporary := library.with_suffix(f".{os.getpid()}.so")):
                temporary.rename(library)
            else:
                library.unlink(missing_ok=True)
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
