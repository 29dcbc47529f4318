"""The JSON lines between a worker and the member's process.

The two sides can have different versions. Add fields and messages, but never change one.
"""

import contextlib
import enum
import glob
import json
import os
import sys
import zlib
from functools import cache
from typing import Any

import msgspec

from clusterconsensus import version
from clusterconsensus.calls import Failure
from clusterconsensus.errors import SettingsError
from clusterconsensus.store.shared.config import MemberConfig
from clusterconsensus.transport.tls import Tls
from clusterconsensus.version import __version__

MAX_LINE_BYTES = 1024 * 1024


class Generation(msgspec.Struct, frozen=True):
    """A worker's installation and member arguments. Equal ones need the same member."""

    library: str
    config: str

    def decode_config(self) -> MemberConfig:
        """Return the member's arguments.

        Raises:
            SettingsError: one has the wrong type.
        """
        fields = json.loads(self.config)
        if "tls" in fields:
            fields["tls"] = Tls(**fields["tls"])
        try:
            return msgspec.convert(fields, MemberConfig, strict=False)
        except msgspec.ValidationError as error:
            raise SettingsError(f'an argument is invalid for shared="process": {error}') from None


class Hello(msgspec.Struct, frozen=True):
    """The first message of a worker."""

    generation: Generation
    pid: int
    group: int
    """Its process group, which stands for a log: all workers of one server have the same."""
    is_new: bool
    """Whether its store is starting, rather than reconnecting."""
    network: str = ""
    """Its network namespace, or "" if that is unknown."""


class Offer(msgspec.Struct, frozen=True, tag="offer"):
    """The response to ``Wanted``: a member started by this worker would not have the problem."""


class Attached(msgspec.Struct, frozen=True, tag="attached"):
    """The response to ``Hello``."""

    pid: int
    generation: Generation
    must_yield: bool = False
    """Whether other workers are better placed to start the next process, if this one dies."""


class Lost(msgspec.Struct, frozen=True, tag="lost"):
    """The process exits, because another one has claimed the directory."""


class Started(msgspec.Struct, frozen=True, tag="started"):
    """The member's first attempt to start has ended."""


class Refused(msgspec.Struct, frozen=True, tag="refused"):
    """The member cannot start with the worker's arguments."""

    failure: Failure


class Stopping(msgspec.Struct, frozen=True, tag="stopping"):
    """The process exits on purpose. A worker of ``successor`` should start the next one."""

    successor: Generation
    must_yield: bool = False
    """Whether other workers are better placed to do that than the receiver."""


class Problem(enum.Enum):
    """Why the member cannot serve with what it has inherited."""

    UNINSTALLED = "uninstalled"
    CANNOT_LISTEN = "cannot_listen"
    UNREACHED = "unreached"


class Wanted(msgspec.Struct, frozen=True, tag="wanted"):
    """The process would make way for a worker that does not have this problem."""

    problem: Problem


class Log(msgspec.Struct, frozen=True, tag="log"):
    """A record for the application's log."""

    name: str
    level: int
    text: str


Notice = Attached | Lost | Started | Refused | Stopping | Wanted | Log


def encode(message: Hello | Offer | Notice) -> bytes:
    """Return a message's line. The standard encoder accepts the surrogates of undecodable paths."""
    return json.dumps(msgspec.to_builtins(message)).encode() + b"\n"


def decode(line: bytes, kind: Any) -> Any:
    """Return the message in a line, or None if it has none of this kind."""
    try:
        return msgspec.convert(json.loads(line), kind)
    except ValueError, RecursionError, msgspec.ValidationError:
        return None


def generation_of(config: MemberConfig) -> Generation:
    """Return this process's *generation*: its installation and its member's arguments.

    Workers with equal generations can share one member's process.

    Raises:
        SettingsError: an argument is not plain data.
    """
    try:
        fields = msgspec.to_builtins(msgspec.structs.replace(config, tls=None))
    except TypeError as error:
        raise SettingsError(f'an argument is invalid for shared="process": {error}') from None
    if config.tls is not None:
        files = zip(("certificate", "key", "authority"), config.tls.paths, strict=True)
        fields["tls"] = dict(files, member_name=config.tls.member_name)
    generation = Generation(_library(), json.dumps(fields, sort_keys=True))
    generation.decode_config()  # raises here, rather than in the member's process
    return generation


def network() -> str:
    """Identify this process's network namespace. Return "" if the system does not tell."""
    with contextlib.suppress(OSError):
        return os.readlink("/proc/self/ns/net")
    return ""


@cache
def _library() -> str:
    """Return a text that identifies this installation of the library.

    Its checksum covers where the library and its dependencies are installed, the versions of all
    packages in the latter folder, and the sizes of the library's source files. The sizes
    distinguish most builds that have the same version.
    """
    package = os.path.realpath(os.path.dirname(version.__file__))
    site_packages = os.path.realpath(os.path.dirname(msgspec.__path__[0]))
    versions = sorted(glob.glob("*.dist-info", root_dir=site_packages))
    checksum = zlib.crc32(json.dumps([package, site_packages, versions]).encode())
    for folder, subfolders, names in os.walk(package):
        subfolders[:] = sorted(set(subfolders) - {"__pycache__"})  # the same order in every process
        for name in sorted(name for name in names if name.endswith(".py")):
            size = os.path.getsize(os.path.join(folder, name))
            checksum = zlib.crc32(f"{name} {size}".encode(), checksum)
    return f"{__version__} ({checksum:08x}), Python {sys.version.split()[0]}"
