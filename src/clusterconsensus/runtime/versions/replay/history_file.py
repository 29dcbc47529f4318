"""Loads and saves the ``DefaultHistory`` of a member's ``Machine``."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

import msgspec

from clusterconsensus.machine.base import Machine, attributes_of, methods_of, use_history
from clusterconsensus.machine.calls.guard import Description
from clusterconsensus.machine.calls.methods import Method, Signature
from clusterconsensus.machine.calls.recorded_defaults import Defaults, default_of
from clusterconsensus.machine.default_history import (
    DefaultHistory,
    Histories,
    Owner,
    Period,
    Start,
    names_of,
)
from clusterconsensus.machine.fields import (
    Field,
    fields_in,
    record_fields,
    record_types_in,
    types_in,
)
from clusterconsensus.machine.saved_values import SavedValue
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.storage.files import Files
from clusterconsensus.storage.identity import DEFAULTS


class HistoryFile:
    """The file ``defaults`` of one directory."""

    def __init__(
        self, files: Files, directory: str, machine: Machine, applied_seq: Callable[[], int]
    ) -> None:
        self._files = files
        self._directory = directory
        self._path = f"{directory}/{DEFAULTS}"
        self._machine = machine
        self._methods = methods_of(type(machine))
        self._saved: Histories = {}
        self.history = DefaultHistory(applied_seq)

    def read(self) -> None:
        """Read the file. Blocks."""
        saved = records.read(self._files, self._path, Histories)
        if saved is None and DEFAULTS in self._files.list_directory(self._directory):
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
        if previous is not None:
            self._add_signed_defaults(previous, names_of(owners), start)
        # Calls and snapshots do not describe a record that only a type variable names.
        described = types_in(*annotations)
        for kind in kinds:
            if kind not in described:
                self.history.protect_undescribed(kind, start)
        use_history(self._machine, self.history)

    def _add_signed_defaults(
        self, previous: Description, names: dict[Owner, str], start: Start
    ) -> None:
        """Take the earlier defaults that the file lacks from the previous class's signatures.

        Releases up to 0.10.0 do not write the file, nor update it after a rollback.
        """
        saved_keys = {key for fields in self._saved.values() for key in fields}
        for name, written in previous.methods.items():
            method = self._methods.get(name)
            if method is None:
                continue
            recorded = previous.defaults.get(name, {})
            for owner, key, before in _changed_defaults(method, written, recorded):
                if key not in saved_keys:
                    history = self.history.histories[names[owner]][key]
                    history.earlier = [Period(start.last_seq, SavedValue(before))]

    @property
    def is_outdated(self) -> bool:
        """Whether the history differs from the file."""
        return self.history.histories != self._saved

    @property
    def lacks_fields(self) -> bool:
        """Whether the class has a field or parameter that is not in the file."""
        return any(
            key not in self._saved.get(owner, {})
            for owner, fields in self.history.histories.items()
            for key in fields
        )

    def write(self) -> None:
        """Replace the file durably, so that a crash leaves the old or the new one. Blocks.

        Raises:
            OSError: the write failed.
        """
        data = msgspec.msgpack.encode(self.history.histories)
        name = f"{DEFAULTS}.new"
        records.write(self._files, self._directory, name, msgspec.Raw(data), sync=True)
        self._files.rename(f"{self._directory}/{name}", self._path)
        self._files.sync_directory(self._directory)
        self._saved = msgspec.msgpack.decode(data, type=Histories)


def _changed_defaults(
    method: Method, written: Signature, recorded: Defaults
) -> Iterator[tuple[Owner, str, bytes]]:
    """Yield the owner, key and encoded value of each default that another version had instead."""
    for key, parameter in method.optional_parameters.items():
        before = written.defaults.get(key)
        has_records = fields_in(parameter.annotation)  # which may only have gained a field
        if before and before != method.signature.defaults.get(key) and not has_records:
            yield method.function, key, before
    for kind in record_types_in(*method.annotations.values()):
        for field in record_fields(kind) or ():
            named = [each for name, each in recorded.get(field.key, ()) if name == kind.__name__]
            match named, written.fields.get(field.key), method.signature.fields.get(field.key):
                case [old], _, _ if old.is_exact and old.data and old != default_of(field):
                    yield kind, field.key, old.data
                case _, [before], [now] if before and now and before != now:
                    yield kind, field.key, before
