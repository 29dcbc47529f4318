"""Loads and saves the ``DefaultHistory`` of a member's ``Machine``."""

from __future__ import annotations

from collections.abc import Callable, Collection

import msgspec

from clusterconsensus.machine.base import Machine, attributes_of, methods_of, use_history
from clusterconsensus.machine.calls.guard import Description
from clusterconsensus.machine.default_history import (
    DefaultHistory,
    Histories,
    Owner,
    Period,
    Start,
    names_of,
)
from clusterconsensus.machine.fields import Field, record_fields, record_types_in, types_in
from clusterconsensus.machine.saved_values import SavedValue
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.storage.files import Files


class HistoryFile:
    """The file ``defaults`` of one directory."""

    def __init__(
        self, files: Files, directory: str, machine: Machine, applied_seq: Callable[[], int]
    ) -> None:
        self._files = files
        self._directory = directory
        self._path = f"{directory}/{records.DEFAULTS}"
        self._machine = machine
        self._methods = methods_of(type(machine))
        self._saved: Histories = {}
        self.history = DefaultHistory(applied_seq)

    def read(self) -> None:
        """Read the file. Blocks."""
        saved = records.read(self._files, self._path, Histories)
        if saved is None and records.DEFAULTS in self._files.list_directory(self._directory):
            self.history.loss = f"{self._path} is corrupt (delete it to use today's defaults)"
        self._saved = saved or {}

    def resume(self, start: Start, previous: Description | None) -> None:
        """Add the defaults of this class, and give the history to the machine.

        Arguments:
            previous: The class that ran last, if known.
        """
        annotations = list(attributes_of(type(self._machine)).annotations.values())
        owners: dict[Owner, Collection[Field]] = {}
        for method in self._methods.values():
            annotations += method.annotations.values()
            owners[method.function] = method.optional_parameters.values()
        kinds = record_types_in(*annotations)
        owners.update({kind: record_fields(kind) or () for kind in kinds})
        self.history.resume(self._saved, owners, start)
        names = names_of(owners)
        if previous is not None and not self._saved:
            self._add_signed_defaults(previous, names, start)
        # Calls and snapshots do not describe a record that only a type variable names.
        described = types_in(*annotations)
        for name in (names[kind] for kind in kinds if kind not in described):
            if name in self._saved and self.history.histories[name].keys() - self._saved[name]:
                self.history.needs_snapshot = True
        use_history(self._machine, self.history)

    def _add_signed_defaults(
        self, previous: Description, names: dict[Owner, str], start: Start
    ) -> None:
        """Take the earlier defaults from the signatures, if 0.10.0 or older has run last."""
        for name, written in previous.methods.items():
            method = self._methods.get(name)
            if method is None:
                continue
            for kind in record_types_in(*method.annotations.values()):
                for key, history in self.history.histories[names[kind]].items():
                    match written.fields.get(key), method.signature.fields.get(key):
                        case [before], [now] if before and now and before != now:
                            history.earlier = [Period(start.last_seq, SavedValue(before))]

    @property
    def is_outdated(self) -> bool:
        """Whether the history differs from the file."""
        return self.history.histories != self._saved

    def write(self) -> None:
        """Replace the file durably, so that a crash leaves the old or the new one. Blocks.

        Raises:
            OSError: the write failed.
        """
        data = msgspec.msgpack.encode(self.history.histories)
        name = f"{records.DEFAULTS}.new"
        records.write(self._files, self._directory, name, msgspec.Raw(data), sync=True)
        self._files.rename(f"{self._directory}/{name}", self._path)
        self._files.sync_directory(self._directory)
        self._saved = msgspec.msgpack.decode(data, type=Histories)
