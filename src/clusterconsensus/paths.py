"""Resolution of the paths that users configure.

A path is made absolute once, because a program may change its working directory at any time.
"""

from __future__ import annotations

import logging
import os

from clusterconsensus.errors import SettingsError

logger = logging.getLogger("clusterconsensus")


def expand_home(path: str) -> str:
    """Expand a leading ``~``, unless the literal path already holds data.

    A member whose files are in a directory named ``~`` must not start empty somewhere else.
    """
    expanded = os.path.expanduser(path)
    if expanded == path or not _holds_data(path):
        return expanded
    logger.warning(
        "using %r instead of %r, because it already holds data; stop the program and move the "
        "data, or configure the absolute path",
        os.path.abspath(path),
        expanded,
    )
    return path


def _holds_data(path: str) -> bool:
    try:
        return bool(os.listdir(path))
    except OSError:
        return os.path.lexists(path)


def settled(path: str | os.PathLike[str], what: str) -> str:
    """Return the absolute form of a path, with ``~`` expanded. Symbolic links are not resolved.

    Arguments:
        path: The configured path.
        what: The purpose of the path, for error messages.

    Raises:
        SettingsError: the path is invalid, or it is relative to a deleted working directory.
    """
    try:
        given = os.fspath(path)
    except TypeError:
        raise SettingsError(
            f"the path of {what} must be a string or a Path, not {path!r:.80}"
        ) from None
    if not given:
        raise SettingsError(f"the path of {what} is an empty string")
    given = expand_home(given)
    if os.path.isabs(given):
        return given
    try:
        return os.path.join(os.getcwd(), given)
    except FileNotFoundError:
        raise SettingsError(
            f"the path of {what}, {given!r}, is relative, and the working directory of this "
            "process is gone: give an absolute path"
        ) from None
