"""Resolution of the paths that users configure.

A path is made absolute once, because a program may change its working directory at any time.
"""

import functools
import logging
import os
import re

from clusterconsensus.errors import SettingsError

IDENTITY = "identity"
"""The file that makes a directory a member's; see ``storage.identity``."""
SOCKET = "workers/socket"
"""The Unix socket in a member's directory."""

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


def member_directory(path: str | os.PathLike[str]) -> str:
    """Return ``settled(path)``, with a warning if it holds no data and looks like a mistake.

    Members with a relative path would form a new, empty cluster after a deploy to another working
    directory. Call this where the user's path arrives, and pass on the result.
    """
    absolute = settled(path, "the member's directory")
    if os.path.exists(os.path.join(absolute, IDENTITY)):
        return absolute
    if re.search(r"\$\{?[A-Za-z_]", os.fspath(path)):
        _warn_of_variable(absolute)
    elif not os.path.isabs(os.path.expanduser(path)):
        logger.warning(
            "starting with no data in %s, because the directory %r is relative to the working "
            "directory. Members that start elsewhere, as in a new release folder, form a new, "
            "empty cluster: configure an absolute path that outlasts deploys",
            absolute,
            os.fspath(path),
        )
    return absolute


@functools.lru_cache(maxsize=16)  # warns once, although each layer of a store checks the path
def _warn_of_variable(directory: str) -> None:
    logger.warning(
        "starting with no data in %s, because variables in the directory are not expanded: "
        "configure the absolute path, or write ~ for $HOME",
        directory,
    )


def permission_advice(error: OSError, directory: str) -> str:
    """Return the end of an error message about a member's directory, if access was denied."""
    if not isinstance(error, PermissionError):
        return ""
    return (
        f"; {directory} and all its files must belong to the member's user. Run as that user, "
        "or create the directory as root and hand it over with chown -R"
    )


def socket_path(path: str) -> str:
    """Return the absolute path of a member's socket, given its own path or the directory's."""
    path = settled(path, "the member's socket")
    is_directory = os.path.isdir(path) if os.path.exists(path) else not path.endswith(SOCKET)
    return os.path.join(path, SOCKET) if is_directory else path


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
    if os.path.isabs(given) or given.startswith("/"):  # a simulated disk has no drive letter
        return given
    try:
        return os.path.join(os.getcwd(), given)
    except FileNotFoundError:
        raise SettingsError(
            f"the path of {what}, {given!r}, is relative, and the working directory of this "
            "process is gone: give an absolute path"
        ) from None
