"""Examines a command's file, to find out before its start how it would be run."""

import os
import re
import shutil
import sys

NOT_EXECUTABLE = 126
NOT_FOUND = 127

HEAD_BYTES = 256
"""Linux reads this much of a file to find its interpreter."""

_INTERPRETER_LINE = re.compile(r"#![ \t]*([^ \t]+)[ \t]*(.*?)[ \t]*")
_SPLIT_OPTION = re.compile(r"^-S[ \t]*")


class StartError(Exception):
    """A command that cannot start on this host. ``status`` is the exit status of a shell."""

    def __init__(self, text: str, status: int) -> None:
        super().__init__(text)
        self.status = status


def shell_script(command: str) -> str | None:
    """Return the path of a command that has no executable format, unless the file is binary."""
    path = shutil.which(command)
    return path if path and b"\0" not in _first_line(path) else None


def check_command(command: str) -> None:
    """Raise ``StartError`` if a command or its interpreter is missing, or is not executable."""
    path = _find(command, f"command {command!r}")
    if line := _INTERPRETER_LINE.fullmatch(os.fsdecode(_first_line(path))):
        interpreter, argument = line.groups()
        subject = f"in the first line of {command!r}"
        _find(os.path.abspath(interpreter), f"the interpreter {interpreter!r} {subject}")
        if os.path.basename(interpreter) == "env" and (name := _command_of_env(argument)):
            _find(name, f"the interpreter {name!r} {subject}")


def _find(name: str, subject: str) -> str:
    if path := shutil.which(name):
        return path
    if shutil.which(name, os.F_OK) or (os.sep in name and os.path.exists(name)):
        raise StartError(f"{subject} is not executable", NOT_EXECUTABLE)
    raise StartError(f"{subject} was not found", NOT_FOUND)


def _first_line(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.readline(HEAD_BYTES).removesuffix(b"\n")
    except OSError:
        return b""  # a program may be executable without being readable


def _command_of_env(argument: str) -> str:
    """Return the command that ``env`` looks up, or "" if options or variables may change it."""
    words, is_split = _SPLIT_OPTION.subn("", argument)
    # Linux passes the rest of the line as one argument.
    name = re.split("[ \t]", words)[0] if is_split or sys.platform != "linux" else words
    return "" if re.search(r"""^-|[=$\\'"]""", name) else name
