"""The requests that the command sends to a replaying process, and their responses."""

from __future__ import annotations

import msgspec


class Code(msgspec.Struct, frozen=True):
    """One version of the application."""

    label: str
    """``previous`` or ``current``."""
    state: str
    """The state's ``module:Class``."""
    directory: str
    """The directory that must contain the module. If empty, the module may be anywhere."""
    edited_directory: str
    """The directory of the current code, or else the working directory."""


class Load(msgspec.Struct, frozen=True):
    """The first request, whose response is ``Loaded``."""

    code: Code
    source_path: str
    scratch_directory: str
    uses_newest_version: bool


class Loaded(msgspec.Struct, frozen=True):
    """A description of the imported state, or why it could not be imported."""

    error: str = ""
    file: str = ""
    version: int = 1
    methods: list[str] = []


class Advance(msgspec.Struct, frozen=True, tag=True):
    """A request to apply up to ``count`` calls. The response is ``Applied``."""

    count: int


class Repeat(msgspec.Struct, frozen=True, tag=True):
    """A request to apply the last call of each method again, with the newest version in force.

    The response is ``Applied``.
    """


class Digest(msgspec.Struct, frozen=True, tag=True):
    """A request for the digests of the state, by the names of its parts."""


class Describe(msgspec.Struct, frozen=True, tag=True):
    """A request for the ``Value`` of one attribute of a ``Machine``."""

    attribute: str


class Save(msgspec.Struct, frozen=True, tag=True):
    """A request to write a snapshot of the state. The response is an error's text, or ""."""

    path: str


class Install(msgspec.Struct, frozen=True, tag=True):
    """A request to install what ``Save`` has written. The response is an error's text, or ""."""

    path: str


class EditedImports(msgspec.Struct, frozen=True, tag=True):
    """A request for the files of the current code that the previous code has imported."""


Request = Advance | Repeat | Digest | Describe | Save | Install | EditedImports

STATE_DIGEST = "state_digest()"
SNAPSHOT = "snapshot()"
"""These two name the only part of a state that is not compared by its attributes."""


class Call(msgspec.Struct, frozen=True, array_like=True):
    """An applied call, and its outcome."""

    seq: int
    method: str
    """Empty unless the state is a ``Machine``."""
    text: str
    version: int
    outcome: str
    exception: str = ""
    """The name of the exception's class, if the call raised."""
    checksum: int = 0
    """The checksum of the part of the outcome that members compare."""


class Applied(msgspec.Struct, frozen=True):
    """The calls that were applied. They are fewer than requested if the replay has ended."""

    calls: list[Call]
    fatal: Call | None = None
    """The call at which a member would stop. Its text is empty if the saved state is the cause."""
