"""Real temporary directories for a ``DiskState``, whose own file operations cannot be simulated."""

import contextlib
import os
import random
import shutil
import tempfile
import weakref
from itertools import count
from pathlib import Path
from typing import Self

from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.state import DiskState, State, TransactionalState, whole
from clusterconsensus.storage.files import Files
from clusterconsensus.storage.state_files import STATE, RealStateFiles, Stamp
from clusterconsensus.util.checksum import crc32

IMAGE_PROBABILITY = 0.7
"""How often a power failure returns a ``TransactionalState`` to an earlier moment."""


def begin_change(state: object) -> None:
    """Write a mark to a ``TransactionalState``, as a member does before each change."""
    if isinstance(state, TransactionalState):
        state.write_bookmark(b"0")


def commit(state: object) -> None:
    """Commit a ``TransactionalState``, as a member does before a read or a change of thread."""
    if isinstance(state, TransactionalState):
        state.commit()


def content_of(state: State) -> bytes:
    """Return bytes that must be equal for equal states.

    Equal databases can have different files, so only its digest can show that for a ``DiskState``.
    """
    if not isinstance(state, DiskState):
        return whole(state.snapshot())
    commit(state)
    digest = getattr(state, "state_digest", None)
    return b"" if digest is None else whole(digest())


class Scratch:
    """The temporary directories of one check or cluster, and the states that are open in them."""

    def __init__(self) -> None:
        self._root: Path | None = None
        self._numbers = count()
        self._open: dict[int, tuple[DiskState, Path]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()

    def new_path(self) -> Path:
        """Return an unused path, which does not exist yet."""
        if self._root is None:
            self._root = Path(tempfile.mkdtemp(prefix="clusterconsensus-states-")).resolve()
            weakref.finalize(self, shutil.rmtree, self._root, ignore_errors=True)
        return self._root / str(next(self._numbers))

    def open(self, state: State, directory: Path | None = None) -> State:
        """Return a state ready for use: a ``DiskState`` is opened, by default on no files."""
        if isinstance(state, DiskState):
            directory = directory or self.new_path()
            directory.mkdir(exist_ok=True)
            state.open(directory)
            self._open[id(state)] = state, directory
            commit(state)
        return state

    def directory_of(self, state: State) -> Path:
        """Return the directory of an open ``DiskState``."""
        return self._open[id(state)][1]

    def close(self, state: State) -> None:
        """Close a state if it is open, and keep its files."""
        if (found := self._open.pop(id(state), None)) is not None:
            found[0].close()

    def discard(self, state: object) -> None:
        """Close a state if it is open, ignoring its errors, and delete its files."""
        if (found := self._open.pop(id(state), None)) is not None:
            with contextlib.suppress(Exception):  # ``check_state`` reports it
                commit(state)
            with contextlib.suppress(Exception):
                found[0].close()
            shutil.rmtree(found[1], ignore_errors=True)

    def clear(self) -> None:
        """Close all states, and delete all directories."""
        for state, _ in list(self._open.values()):
            self.discard(state)
        if self._root is not None:
            shutil.rmtree(self._root, ignore_errors=True)
            self._root = None


class SimulatedStateFiles:
    """The ``StateFiles`` of a simulated machine, with the worst outcome of a power failure.

    Files that were not sealed then lose half of their content, but seem to be unchanged. A stamp
    holds a checksum instead of times, so that a seed always gives the same run.

    The files of a ``TransactionalState`` may instead return to an *image*: a copy from an earlier
    moment, even from within a change, an install or the member's commit.

    Arguments:
        disk: The machine's disk, whose faults also strike the operations here.
        scratch: Provides the real directory.
        rng: Chooses the images; None unless the state is transactional.
    """

    def __init__(self, disk: Disk, scratch: Scratch, rng: random.Random | None = None) -> None:
        self._rng = rng
        self._image: Path | None = None
        self._disk = disk
        self._scratch = scratch
        self._path = scratch.new_path()
        self._name = STATE
        """The directory's path on the simulated disk, where it does not exist."""
        self._seen: list[Stamp] = []
        """The stamps that the member has read last."""
        self._is_torn = False
        self.is_durable = True
        """Whether no state has been opened since the files were sealed."""

    def locate(self, files: Files, directory: str) -> Path:
        self._name = f"{directory}/{STATE}"
        return self._path

    def empty(self, path: Path) -> Path:
        self._disk.begin("remove", self._name)
        RealStateFiles().empty(path)
        self._is_torn = False
        self._drop_image()
        return path

    def stamps(self, path: Path) -> list[Stamp]:
        if not self._is_torn:
            contents = {
                os.fsencode(file.relative_to(path)): file.read_bytes() for file in files_in(path)
            }
            self._seen = [
                Stamp(name, len(data), 0, 1 << 32 | crc32(data)) for name, data in contents.items()
            ]
        return self._seen

    def seal(self, path: Path) -> list[Stamp]:
        self._disk.begin("datasync", self._name)
        self.is_durable = True
        self._drop_image()
        return self.stamps(path)

    def move(self) -> None:
        """Continue with a copy of the files, which the state of a dead process cannot reach."""
        old, self._path = self._path, self._scratch.new_path()
        shutil.copytree(old, self._path, symlinks=True)

    def take_image(self, probability: float) -> None:
        """With a probability, let a later power failure return the files to this moment."""
        if self._rng is not None and self._rng.random() < probability:
            self._drop_image()
            self._image = Path(shutil.copytree(self._path, self._scratch.new_path(), symlinks=True))

    def _drop_image(self) -> None:
        if self._image is not None:
            shutil.rmtree(self._image)
            self._image = None

    def lose_power(self) -> None:
        """Damage the files or undo their latest writes, unless they are durable."""
        if self._rng is not None:
            if self._image is not None and self._rng.random() < IMAGE_PROBABILITY:
                shutil.rmtree(self._path)
                self._path = self._image
                self._image = None
        elif not self.is_durable:
            self._is_torn = True
            for file in files_in(self._path):
                data = file.read_bytes()
                file.unlink()  # it may be read-only, or have other links
                file.write_bytes(data[: len(data) // 2])


def files_in(directory: Path) -> list[Path]:
    """Return the regular files below a directory."""
    return sorted(each for each in directory.rglob("*") if each.is_file() and not each.is_symlink())
