"""Keeps the defaults of a changed class from changing values that reads have shown (V12).

Snapshots and logged calls hold their values, with two exceptions: data that is older than a field,
and records that a method builds. If the default behind such a value has changed since the last
start, or in a restored backup since its snapshot, the copy cannot be rebuilt. ``master_defaults``
checks the calls that follow the start.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import cache, partial
from types import FunctionType
from typing import Any

import msgspec

from clusterconsensus.errors import ReplayError
from clusterconsensus.machine.base import Machine, attributes_of, methods_of, track_defaults
from clusterconsensus.machine.defaults.recorded import constant_of
from clusterconsensus.machine.defaults.sameness import encode_value
from clusterconsensus.machine.defaults.tables import (
    ATTRIBUTES,
    HELPER,
    Owner,
    Place,
    Table,
    counterpart,
    differences,
    names_of,
)
from clusterconsensus.machine.defaults.usage import DefaultUsage
from clusterconsensus.machine.fields import (
    Field,
    declared_default,
    default_value,
    is_sentinel,
    record_fields,
    record_types_in,
    types_in,
)
from clusterconsensus.runtime.versions.replay import legacy
from clusterconsensus.runtime.versions.replay.declarations import Declarations
from clusterconsensus.runtime.versions.replay.fingerprint import (
    fingerprint_of,
    is_application_code,
    is_constant,
    is_third_party,
)
from clusterconsensus.runtime.versions.replay.omissions import omissions
from clusterconsensus.runtime.versions.replay.records import Program
from clusterconsensus.util.checksum import crc32
from clusterconsensus.util.printable import printable

MAX_VALUE_CHARACTERS = 80


class ClassDefaults:
    """The defaults and initial values of one member's ``Machine``, whose usage it then tracks."""

    def __init__(self, machine: Machine) -> None:
        """Collect every default that the class's data may depend on, with a checksum of each.

        An *owner* is a method, record or helper function with defaults, or the class itself with
        its initial values. A *place* is an owner's name together with the key of one of its fields.
        """
        kind = self._kind = type(machine)
        self._methods, attributes = methods_of(kind), attributes_of(kind)
        annotations = list(attributes.annotations.values())
        owners: dict[Owner, Iterable[Field]] = {}
        for method in self._methods.values():
            annotations += method.annotations.values()
            owners[method.function] = method.optional_parameters.values()
        declared = record_types_in(*annotations)
        self._classes = [kind, *declared]
        # The records and functions that the methods' code uses, even if no annotation names them.
        passed = omissions([getattr(kind, name) for name in self._methods], self._classes)
        built = list(filter(is_application_code, passed))
        records: list[Owner] = [*declared, *built]
        owners |= {each: fields for each in records if (fields := record_fields(each))}
        names = names_of(owners) | {kind: ATTRIBUTES}
        helpers = {
            each: fields
            for each in built
            if each not in owners
            if (fields := _parameters(each, kind))
        }
        names |= {each: name + HELPER for each, name in names_of(helpers).items()}
        owners |= helpers
        owners[kind] = [
            Field(name, name, attributes.annotations[name], b"", plain_default=value)
            for name, value in attributes.initial.items()
        ]
        self._fields = {
            (names[owner], field.key): (owner, field) for owner in owners for field in owners[owner]
        }
        table = {
            names[owner]: {field.key: _checksum(owner, field, self._classes) for field in fields}
            for owner, fields in owners.items()
        }
        # The data of a record that only a type variable names does not show which fields it has.
        described = types_in(*annotations)
        undescribed = {names[each] for each in declared if each not in described}
        self.usage = DefaultUsage(table, names, undescribed)
        track_defaults(machine, self.usage)
        self._search = cache(self._search_method)
        self._reached = self._places_of([*passed, *record_types_in(*filter(record_fields, passed))])
        self.is_reached_by_methods = bool(self._places_of(passed))
        """Whether the code of any method names a record or function that has a default."""

    def declarations(self) -> dict[Place, int]:
        """Return a checksum of the source code of each default that a method reaches.

        A default whose source cannot be read is left out.
        """
        reader = Declarations(self._kind.__module__.partition(".")[0])
        found = {}
        for place in self._reached:
            owner, field = self._fields[place]
            if checksum := reader.checksum(owner, field.name):
                found[place] = crc32(msgspec.msgpack.encode((place, checksum)))
        return found

    def differences(self, previous: Program | None) -> tuple[set[Place], set[Place]]:
        """Return the defaults that have changed, and those that were added, since ``previous`` ran.

        If that program is unknown or has recorded no defaults, the snapshot's are compared instead.
        """
        saved = previous.defaults if previous is not None else {}
        changed, added = self.differences_from(saved or self.usage.saved)
        # Releases up to 0.11.0 recorded no table, but their signatures show some defaults.
        if not saved and previous is not None and previous.machine is not None:
            for name, method in self._methods.items():
                for owner, key in legacy.changed_defaults(name, method, previous.machine):
                    changed.add((self.usage.names[owner], key))
            changed |= self._with_enclosing(changed) - added
        return changed, self._with_enclosing(added)

    def unconfirmed(self, changed: set[Place], master: Table) -> set[Place]:
        """Return those of the ``changed`` defaults that a master may not have shared.

        The master's table lacks them or has another value, or their factory uses such a default. A
        checksum of 0 in that table means that the master did not use the default.
        """
        own = self.usage.table
        others = {
            (name, key)
            for name, key in changed
            if counterpart(master, own, name).get(key) not in (0, own[name][key])
        }
        return changed & self._with_enclosing(others)

    def differences_from(self, before: Table) -> tuple[set[Place], set[Place]]:
        """Return the changed and the added defaults since a table."""
        changed, added = differences(before, self.usage.table)
        changed = {place for place in changed if not self._has_only_grown(place, before, added)}
        return changed | (self._with_enclosing(changed) - added), added

    def _has_only_grown(self, place: Place, saved: Table, added: set[Place]) -> bool:
        """Return whether a default differs from the saved one only by new fields of its records.

        It does if it has the saved checksum once the ``added`` fields are removed from it.
        """
        (name, key), (owner, field) = place, self._fields[place]
        nested = types_in(field.annotation)
        new_keys = {each[1] for each in added if self._fields[each][0] in nested}
        with suppress(Exception):  # the default is computed, or has no encoding
            plain = _without(msgspec.msgpack.decode(_encoded(owner, field)), new_keys)
            before = counterpart(saved, self.usage.table, name)[key]
            return crc32(msgspec.msgpack.encode(plain)) == before
        return False

    def _with_enclosing(self, places: set[Place]) -> set[Place]:
        """Return ``places`` and all fields whose default factory may use one of those defaults."""
        found = set(places)
        for place, (owner, field) in self._fields.items() if places else ():
            _, factory = declared_default(owner, field)
            if factory is not None:
                used = self._unpassed(omissions([partial(factory)], self._classes))
                found |= {place} if places & used else set()
        # Repeat until nothing is added, because a factory may use a field that was just found.
        return found if found == places else self._with_enclosing(found)

    def check_filled(self, changed: set[Place]) -> None:
        """Raise ``ReplayError`` if data that is older than a field has got a changed default."""
        for place in sorted(changed & self.usage.filled):
            what = "initial value of" if place[0] == ATTRIBUTES else "default of the field"
            raise ReplayError(
                f"the {what} {self._label(place)} has changed, and no snapshot has saved the old "
                "one for the data that is older than it"
            )

    def check_method(self, name: str, changed: set[Place]) -> None:
        """Raise ``ReplayError`` if the code of a method may use a changed default."""
        for place in sorted(self.used_by(name, changed)):
            raise ReplayError(
                f"the default of the field {self._label(place)} has changed, and logged calls "
                f"of {name!r} may have used another value: pass the field in that method, with "
                "the old value until the new version is in force"
            )

    def used_by(self, name: str, places: set[Place], *, only_direct: bool = False) -> set[Place]:
        """Return those defaults that the code of a method may use."""
        return places and places & self._unpassed(self._search(name, only_direct=only_direct))

    def reached_by(self, names: Collection[str], *, only_direct: bool = False) -> set[Place]:
        """Return all defaults of the records and functions that some methods reach."""
        owners = [each for name in names for each in self._search(name, only_direct=only_direct)]
        return self._places_of([*owners, *record_types_in(*filter(record_fields, owners))])

    def describe_guesses(self, called: Collection[str]) -> str:
        """List the defaults that replace values missing from the stored data, as ``A.b = value``.

        They are those that loading has filled in, and the added ones that the ``called`` methods
        use.
        """
        _, added = self.differences(None)
        texts = []
        used = {place for name in called for place in self.used_by(name, added)}
        for place in sorted(self.usage.filled | used):
            value = "its default"
            with suppress(Exception):  # a factory may need the other fields
                value = printable(repr(default_value(*self._fields[place])), MAX_VALUE_CHARACTERS)
            texts.append(f"{self._label(place)} = {value}")
        return ", ".join(texts)

    def _search_method(self, name: str, *, only_direct: bool) -> dict[Owner, set[str]]:
        return omissions([getattr(self._kind, name)], self._classes, only_direct=only_direct)

    def _places_of(self, owners: Collection[Owner]) -> set[Place]:
        """Return the defaults of some records and functions."""
        names = {self.usage.names.get(owner, ATTRIBUTES) for owner in owners} - {ATTRIBUTES}
        return {(name, key) for name in names for key, own in self.usage.table[name].items() if own}

    def _unpassed(self, passed: dict[Owner, set[str]]) -> set[Place]:
        """Return the defaults that the code behind a search's result may use."""
        fields = {place: self._fields[place] for place in self._places_of(passed)}
        return {each for each, (owner, field) in fields.items() if field.name not in passed[owner]}

    def _label(self, place: Place) -> str:
        owner, field = self._fields[place]
        return f"{owner.__name__}.{field.name}"


def _is_own_factory(owner: Owner, field: Field) -> bool:
    """Return whether a field is like ``payer: Payer = field(default_factory=Payer)``."""
    _, factory = declared_default(owner, field)
    return factory is field.annotation and record_fields(factory) is not None


def _parameters(helper: Owner, machine: type) -> tuple[Field, ...]:
    """Return a helper function's parameters that have a constant default, as fields.

    The result is empty for a class, a lambda, a special method, or code of another package.
    """
    is_named = type(helper) is FunctionType and not helper.__name__.startswith(("__", "<"))
    if not is_named or is_third_party(helper, machine.__module__.partition(".")[0]):
        return ()
    with suppress(Exception):  # a signature evaluates annotations
        return tuple(
            Field(name, name, Any, b"", plain_default=each.default)
            for name, each in inspect.signature(helper).parameters.items()
            if is_constant(each.default)
        )
    return ()


def _without(data: Any, keys: set[str]) -> Any:
    """Return plain data without some keys, at any depth."""
    if isinstance(data, dict):
        return {key: _without(part, keys) for key, part in data.items() if key not in keys}
    return [_without(part, keys) for part in data] if isinstance(data, list) else data


def _encoded(owner: Owner, field: Field) -> bytes:
    """Return the encoding of a default, or ``b""`` if it is computed. It may raise anything."""
    value, factory = declared_default(owner, field)
    return constant_of(field) or (b"" if factory else encode_value(value))


def _checksum(owner: Owner, field: Field, classes: list[type]) -> int:
    """Return a checksum that changes if a field's default does; 0 if it has no real default.

    It covers the encoded value if there is one. Otherwise it covers the code, because calling a
    factory may have side effects.
    """
    value, factory = declared_default(owner, field)
    if not field.has_default or (factory is None and is_sentinel(value)):
        return 0
    if _is_own_factory(owner, field):
        return 1  # any constant will do: the fields of that record have their own checksums
    with suppress(Exception):  # the value has no encoding
        if data := _encoded(owner, field):
            return crc32(data)
    machine, *records = classes
    return crc32(fingerprint_of([factory or value], machine, records if factory else ()))
