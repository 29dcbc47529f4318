"""Imports one version of the application.

The edited code must stay out of the previous code's process, where it would equal itself.
"""

import os
import sys
import sysconfig
from importlib import import_module
from inspect import getattr_static
from pathlib import Path

from clusterconsensus.cli.replay.messages import Code
from clusterconsensus.machine.loading import LoadError
from clusterconsensus.util.checksum import crc32

DJANGO_REMEDY = (
    "The class needs Django: set DJANGO_SETTINGS_MODULE, and give --state a module that calls "
    "django.setup() before it imports the class. Both versions must have that module"
)

_LIBRARIES = [Path(sysconfig.get_path("stdlib")).resolve(), Path(__file__).resolve().parents[2]]


def import_roots(code: Code) -> list[Path]:
    """Return the folders in which a version's own modules are searched.

    An editable install or ``PYTHONPATH`` may name folders of the edited code. The previous code
    gets its counterparts of them.
    """
    directory = Path(code.directory or code.edited_directory)
    counterparts = [
        directory / entry.relative_to(code.edited_directory)
        for entry in (Path(each).resolve() for each in sys.path)
        if _is_edited(entry, code)
    ]
    return [directory, *counterparts, directory / "src"]


def state_file(code: Code, roots: list[Path]) -> str:
    """Return the state's file, which must not be that of an installed release."""
    module = code.state.partition(":")[0]
    file = os.path.abspath(import_module(module).__file__ or "")
    expected = [Path(root, *module.split(".")) for root in roots]
    if code.directory and not any(Path(file).parent in (each, each.parent) for each in expected):
        raise LoadError(
            f"{module} was imported from {file}, not from {code.directory}: --{code.label} must "
            f"be the directory that contains {module.partition('.')[0]}"
        )
    return file


def edited_imports(previous: Code) -> list[str]:
    """Return the files of the edited code that this process has imported."""
    is_nested = Path(previous.directory).is_relative_to(previous.edited_directory)
    return [
        str(path)
        for path in _imported_files().values()
        if _is_edited(path, previous)
        if not (is_nested and path.is_relative_to(previous.directory))
    ]


def code_checksum(code: Code) -> int:
    """Return a checksum of the imported files of the state's package, and of uninstalled code."""
    package = code.state.partition(":")[0].partition(".")[0]
    checksum = 0
    for name, path in sorted(_imported_files().items()):
        if path.is_file() and (name.partition(".")[0] == package or not _is_installed(path)):
            checksum = crc32(path.read_bytes(), checksum)
    return checksum


def needs_django_setup(error: BaseException | None) -> bool:
    """Return whether Django has raised an error because it was not set up."""
    kind = type(error)
    if kind.__module__ != "django.core.exceptions":
        return False
    return kind.__name__ == "AppRegistryNotReady" or "settings are not configured" in str(error)


def _imported_files() -> dict[str, Path]:
    modules = list(sys.modules.items())
    files = {name: getattr_static(module, "__file__", None) for name, module in modules}
    return {name: Path(file).resolve() for name, file in files.items() if isinstance(file, str)}


def _is_edited(path: Path, code: Code) -> bool:
    """Return whether a path belongs to the edited code, and not to an environment beside it."""
    return path.is_relative_to(code.edited_directory) and not _is_installed(path)


def _is_installed(path: Path) -> bool:
    is_package = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
    return is_package or any(map(path.is_relative_to, _LIBRARIES))
