"""Starts the member's process from a worker of any application server."""

import asyncio
import contextlib
import os
import signal
import socket
import sys
import sysconfig

import msgspec

from clusterconsensus import version
from clusterconsensus.errors import UnsupportedError

BOOTSTRAP = os.path.join(os.path.dirname(__file__), "bootstrap" + os.path.splitext(__file__)[1])
"""The script's path. An installation without sources has it as bytecode."""

REAP_SECONDS = 0.01


def find_python() -> str:
    """Return the path of this process's interpreter.

    Under uWSGI and mod_wsgi, ``sys.executable`` is another program.

    Raises:
        UnsupportedError: there is none, or the package is not installed as files.
    """
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    programs = [os.path.join(prefix, "bin", name) for prefix in (sys.prefix, sys.base_prefix)]
    if os.path.basename(sys.executable or "").lower().startswith(("python", "pypy")):
        programs.insert(0, sys.executable)
    files = [BOOTSTRAP, msgspec.__file__]  # these two can be in different folders
    for program in programs:
        if os.access(program, os.X_OK) and all(map(os.path.isfile, files)):
            return program
    raise UnsupportedError(
        f'shared="process" needs the files {" and ".join(files)}, and one of the interpreters '
        f"{', '.join(programs)}; use shared=True without them"
    )


def is_installed() -> bool:
    """Return whether this process's interpreter and packages still exist."""
    with contextlib.suppress(UnsupportedError):
        return bool(find_python())
    return False


def _environment() -> dict[str, str]:
    """Return variables with which the child finds this process's packages.

    The standard library comes first, because the application's folder may shadow its modules.
    Links are resolved, so that a deploy that redirects one does not mix two releases in the child.
    """
    package_root = os.path.dirname(os.path.dirname(version.__file__))
    own_paths = [each for each in map(str, sys.path) if os.path.isabs(each)]
    standard_library = sysconfig.get_path("stdlib")
    standard_extensions = [each for each in own_paths if os.path.basename(each) == "lib-dynload"]
    # This library may have been imported from a folder that is not in ``sys.path``.
    missing_paths = [] if package_root in own_paths else [package_root]
    child_paths = [standard_library, *standard_extensions, *missing_paths, *own_paths]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.realpath, child_paths))}


async def spawn(directory: str, connection: socket.socket) -> None:
    """Start the member's process, and close this process's copy of ``connection``.

    The connection becomes its standard input and standard error. Unlike a fork, this runs none of
    the application's fork handlers.
    """
    import posix  # gevent patches the functions in ``os``, which then fail outside its main thread

    python = find_python()
    pid = posix.posix_spawn(
        python,
        [python, "-P", BOOTSTRAP, directory],
        _environment(),
        file_actions=[
            (os.POSIX_SPAWN_DUP2, connection.fileno(), 0),  # standard input
            (os.POSIX_SPAWN_DUP2, 0, 2),  # standard error
            (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),  # standard output is discarded
        ],
        setpgroup=0,  # a process group of its own
        # Unblock all signals, and restore these two, which the application may have ignored.
        setsigmask=(),
        setsigdef=(signal.SIGTERM, signal.SIGINT),
    )
    connection.close()
    await _reap(pid)


async def _reap(pid: int) -> None:
    """Wait until the spawned child has exited, so that it leaves no zombie.

    The child exits as soon as it has forked the member's process. If this wait is cancelled, the
    child is killed; a process that it has already forked runs on.
    """
    import posix  # not ``os``, whose functions gevent patches

    def has_exited() -> bool:
        exited_pid, _ = posix.waitpid(pid, os.WNOHANG)
        return exited_pid != 0

    with contextlib.suppress(ChildProcessError):  # the application reaps all children itself
        try:
            # Poll, because the handler of SIGCHLD belongs to the application.
            while not has_exited():  # noqa: ASYNC110
                await asyncio.sleep(REAP_SECONDS)
        except asyncio.CancelledError:
            with contextlib.suppress(ChildProcessError, ProcessLookupError):
                if not has_exited():
                    os.kill(pid, signal.SIGKILL)
                    posix.waitpid(pid, 0)
            raise
