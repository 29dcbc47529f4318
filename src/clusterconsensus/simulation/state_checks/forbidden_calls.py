"""Detection of non-deterministic calls in a state machine (K6).

Clocks, random numbers and files give different values on different members. Patching ``time.time``
would miss ``from time import time``, and ``datetime.now`` cannot be patched because it is written
in C. This module uses ``sys.setprofile`` instead, which reports every call of a C function, however
it was imported.

The profiler cannot see iteration over sets, or calls made by C code, as in ``map(time.time, ...)``
or a msgspec ``default_factory``. The ``determinism`` check finds those.

Some calls are allowed: imports, logging and warnings, which do not affect the state; a seeded
``random.Random``; and ``time.gmtime`` and ``strftime``, which read the clock only if no time is
passed.

Profiling makes code many times slower, so use this only in tests.
"""

from __future__ import annotations

import _socket
import datetime
import gc
import io
import os
import random
import sys
import sysconfig
from collections.abc import Callable
from enum import StrEnum
from types import FrameType
from typing import Any, ParamSpec, TypeVar

import msgspec

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


class Forbidden(StrEnum):
    """The kinds of call that a state machine must not make."""

    CLOCK = "a clock"
    CHANCE = "a source of random numbers"
    OUTSIDE = "an access outside the process"
    WAITING = "a blocking wait"


ADVICE = {
    Forbidden.CLOCK: (
        "Use context.time, the replicated clock, or put the time into the change. Always "
        "specify the time zone, because members may have different ones."
    ),
    Forbidden.CHANCE: (
        "Generate the value before submitting and put it into the change, or derive it from "
        "context.sequence and context.index, which together are unique."
    ),
    Forbidden.OUTSIDE: (
        "Read external data before submitting and put it into the change. Perform side "
        "effects in the caller that receives the result, or in on_commit."
    ),
    Forbidden.WAITING: "Do not wait in apply: it blocks the event loop.",
}


class ForbiddenCall(msgspec.Struct, frozen=True):
    """One call that a state machine must not make.

    Attributes:
        kind: The kind of call.
        called: The function's public name, such as ``time.time`` or ``uuid.uuid4``.
        where: ``file:line`` of the call in the user's code.
        method: The state's method that was running.
    """

    kind: Forbidden
    called: str
    where: str
    method: str

    def __str__(self) -> str:
        return f"{self.method} calls {self.called}, {self.kind}, at {self.where}"


class CallDetector:
    """A profiler that records forbidden calls.

    Attributes:
        calls: The forbidden calls, once per location, in order of first occurrence.
        hints: The locations at which the user's code called ``hash()`` and ``id()``. These are
            allowed, but often explain differences between processes.
    """

    def __init__(self) -> None:
        self.calls: list[ForbiddenCall] = []
        self.hints: dict[str, str] = {}
        self._known: set[tuple[str, str]] = set()
        self._method = ""

    def run(
        self,
        function: Callable[Arguments, Result],
        *arguments: Arguments.args,
        **named: Arguments.kwargs,
    ) -> Result:
        """Call ``function``, and record the forbidden calls that it makes.

        The garbage collector is disabled meanwhile, so that calls from its callbacks and from
        finalizers are not blamed on the state machine.
        """
        before = sys.getprofile()
        collects = gc.isenabled()
        self._method = getattr(function, "__name__", "apply")
        gc.disable()
        sys.setprofile(self._on_profile_event)
        try:
            return function(*arguments, **named)
        finally:
            sys.setprofile(before)
            if collects:
                gc.enable()

    def _on_profile_event(self, frame: FrameType, event: str, called: Any) -> None:
        if event == "c_call":
            kind = _classify(called)
            if kind is not None:
                self._note(kind, frame, _name_of(called), getattr(called, "__self__", None))
            elif called is _ID or called is _HASH:
                self._note_hint(frame, called.__name__)
        elif event == "call" and frame.f_code.co_name in _PYTHON_NAMES:
            if frame.f_code in _ENVIRONMENT:
                self._note(Forbidden.OUTSIDE, frame, "os.environ", os.environ)
            elif frame.f_code is _SEED and frame.f_locals.get("a") is None:
                self._note(Forbidden.CHANCE, frame, "random.Random() without a seed", None)

    def _note_hint(self, frame: FrameType, name: str) -> None:
        is_library = frame.f_globals.get("__name__", "").startswith("clusterconsensus.machine")
        if name not in self.hints and not is_library and _distance(frame.f_code.co_filename) == 0:
            self.hints[name] = _place(frame)

    def _note(self, kind: Forbidden, frame: FrameType, called: str, owner: object) -> None:
        frames: list[FrameType] = []
        walker: FrameType | None = frame
        while walker is not None and walker.f_code is not _RUN:
            if _is_tolerated(walker.f_code.co_filename):
                return
            frames.append(walker)
            walker = walker.f_back
        if not frames:
            return
        # Use the innermost frame of the user's code, or else of a third-party library.
        chosen = min(
            range(len(frames)), key=lambda place: _distance(frames[place].f_code.co_filename)
        )
        for inner in reversed(frames[:chosen]):
            if not inner.f_code.co_filename.startswith("<string"):
                called = _public_name(inner, called, owner)
                break
        call = ForbiddenCall(kind, called, _place(frames[chosen]), self._method)
        if (call.called, call.where) not in self._known:
            self._known.add((call.called, call.where))
            self.calls.append(call)


_RUN = CallDetector.run.__code__


# -- classifying calls

_ID, _HASH = id, hash

_PURE_CLOCK_CALLS = frozenset({"gmtime", "strftime", "strptime", "asctime", "struct_time"})
_PURE_SYSTEM_CALLS = frozenset({"fspath", "strerror"})
_RANDOM_CALLS = frozenset({"urandom", "getrandom"})
_PURE_SOCKET_CALLS = frozenset(
    {"htonl", "htons", "ntohl", "ntohs", "inet_aton", "inet_ntoa", "inet_ntop", "inet_pton"}
)
_OUTSIDE_MODULES = frozenset(
    {"_posixsubprocess", "_sqlite3", "sqlite3", "_ssl", "select", "fcntl", "mmap", "_winapi"}
)
_FILE_METHODS = frozenset(
    {"read", "read1", "readall", "readinto", "readline", "readlines", "write", "writelines"}
)
_FILES = (io.FileIO, io.BufferedReader, io.BufferedWriter, io.BufferedRandom, io.TextIOWrapper)

# The instance that random.random() and similar functions use. This works in all Python versions,
# and is the only way to distinguish it from the state's own Random.
_SHARED_RANDOM = random.random.__self__  # type: ignore[attr-defined]  # a bound method in C

_SEED = random.Random.seed.__code__
_ENVIRONMENT = tuple(
    getattr(type(os.environ), name).__code__
    for name in ("__getitem__", "__setitem__", "__delitem__", "__iter__")
)
_PYTHON_NAMES = frozenset({"seed", "__getitem__", "__setitem__", "__delitem__", "__iter__"})


def _classify(called: Any) -> Forbidden | None:
    """Classify a C function by its module and name or by its owner. Return None if it is
    allowed.
    """
    module = getattr(called, "__module__", None)
    name = called.__name__
    if module is None:
        return _classify_method(called.__self__, name)
    if module == "time":
        if name == "sleep":
            return Forbidden.WAITING
        return None if name in _PURE_CLOCK_CALLS else Forbidden.CLOCK
    if module in ("posix", "nt"):
        if name in _RANDOM_CALLS:
            return Forbidden.CHANCE
        if name in _PURE_SYSTEM_CALLS or name[0] == "_" or name[0].isupper():
            return None
        return Forbidden.OUTSIDE
    if module in ("io", "_io"):
        return Forbidden.OUTSIDE if name in ("open", "open_code") else None
    if module == "_uuid":
        return Forbidden.CHANCE
    if module in ("_socket", "socket"):
        return None if name in _PURE_SOCKET_CALLS or name.startswith("CMSG") else Forbidden.OUTSIDE
    if module == "_thread" and name.startswith("start_"):
        return Forbidden.OUTSIDE
    return Forbidden.OUTSIDE if module in _OUTSIDE_MODULES else None


def _classify_method(owner: Any, name: str) -> Forbidden | None:
    if name in ("now", "utcnow", "today"):
        if isinstance(owner, type) and issubclass(owner, datetime.date):
            return Forbidden.CLOCK
        return None
    if owner is _SHARED_RANDOM:
        return Forbidden.CHANCE
    if isinstance(owner, _FILES):
        is_read_or_written = name in _FILE_METHODS and _is_real_file(owner)
        return Forbidden.OUTSIDE if is_read_or_written else None
    return Forbidden.OUTSIDE if isinstance(owner, _socket.socket) else None


def _is_real_file(stream: Any) -> bool:
    """Return whether a stream is a real file other than the standard streams."""
    if stream in (sys.stdout, sys.stderr):
        return False
    try:
        return bool(stream.fileno() > 2)
    except (OSError, ValueError):
        return False


# -- names and locations

_TOLERATED_MODULES = ("warnings.py", "traceback.py", "linecache.py", "_strptime.py")
_STANDARD_LIBRARY = tuple(sysconfig.get_path(which) + os.sep for which in ("stdlib", "platstdlib"))
_TOLERATED = tuple(
    root + name
    for root in _STANDARD_LIBRARY
    for name in (*_TOLERATED_MODULES, "logging" + os.sep, "importlib" + os.sep)
)


def _is_tolerated(filename: str) -> bool:
    return filename.startswith(("<frozen importlib", *_TOLERATED))


def _distance(filename: str) -> int:
    """Classify a file: 0 for the user's code, 1 for a third party's, 2 for the standard library."""
    if filename.startswith("<"):
        return 2
    if "site-packages" in filename or "dist-packages" in filename:
        return 1
    return 2 if filename.startswith(_STANDARD_LIBRARY) else 0


def _place(frame: FrameType) -> str:
    return place(frame.f_code.co_filename, frame.f_lineno)


def place(filename: str, line: int) -> str:
    """Return ``file:line``, relative to the current directory if the file is inside it."""
    here = os.getcwd() + os.sep
    return f"{filename.removeprefix(here)}:{line}"


def _name_of(called: Any) -> str:
    module = getattr(called, "__module__", None)
    if module is not None:
        short = {"posix": "os", "nt": "os", "_socket": "socket"}.get(module, module)
        return str(called.__name__) if short in ("io", "_io") else f"{short}.{called.__name__}"
    owner = called.__self__
    if owner is _SHARED_RANDOM:
        return f"random.{called.__name__}"
    if isinstance(owner, type):
        return f"{owner.__module__}.{owner.__qualname__}.{called.__name__}"
    return str(called.__qualname__)


def _public_name(frame: FrameType, called: str, owner: object) -> str:
    """Return the name of the library function through which the user's code reached ``called``."""
    name = f"{frame.f_globals.get('__name__', '')}.{frame.f_code.co_qualname}"
    if owner is os.environ and frame.f_locals.get("self") is owner:
        return "os.environ"
    if name.startswith("random.Random."):
        if owner is _SHARED_RANDOM or frame.f_locals.get("self") is _SHARED_RANDOM:
            return name.replace("random.Random.", "random.")
        if name.endswith((".__init__", ".seed")):
            return "random.Random() without a seed"
    return name.removesuffix(".__init__")
