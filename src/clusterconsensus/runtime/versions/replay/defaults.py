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
from functools import cache
from types import FunctionType
from typing import Any, NamedTuple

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
from clusterconsensus.runtime.versions.replay.omissions import (
    Scope,
    omissions,
    omissions_of_factory,
)
from clusterconsensus.runtime.versions.replay.records import Program
from clusterconsensus.util.checksum import crc32
from clusterconsensus.util.printable import printable

MAX_VALUE_CHARACTERS = 80


class _MethodDefaults(NamedTuple):
    """The defaults that the code of one method reaches, and those of them that it may use."""

    reached: set[Place]
    omitted: set[Place]


class ClassDefaults:
    """The defaults and initial values of one member's ``Machine``, whose usage it then tracks."""

    def __init__(self, machine: Machine) -> None:
        """Collect every default that the class's data may depend on, with a checksum of each.

        An *owner* is a method, record or helper function with defaults, or the class itself with
        its initial values. A *place* is an owner's name together with the key of one of its fields.
        """
        machine_class = self._machine_class = type(machine)
        self._methods = methods_of(machine_class)
        attributes = attributes_of(machine_class)
        annotations = list(attributes.annotations.values())
        for method in self._methods.values():
            annotations += method.annotations.values()
        annotated_records = record_types_in(*annotations)
        self._classes = [machine_class, *annotated_records]
        """The machine's class, followed by the records that its annotations name."""
        self._scope = Scope(machine_class, annotated_records)
        # Search the methods' bytecode for the records and functions whose defaults they may use.
        used_owners = omissions(
            [getattr(machine_class, name) for name in self._methods], self._scope
        )
        owners, names = self._collect_owners(annotated_records, used_owners)
        self._fields = {
            (names[owner], field.key): (owner, field) for owner in owners for field in owners[owner]
        }
        """The owner and the field at each place."""
        # The table has the checksum of each default, by the name of its owner and then by its key.
        table = {
            names[owner]: {field.key: _checksum(owner, field, self._classes) for field in fields}
            for owner, fields in owners.items()
        }
        # ``usage`` notes each default that the machine fills in when stored data lacks a field. It
        # cannot detect that in an *undescribed* record, which is named only by a type variable:
        # stored data does not list the fields of such a record.
        described = types_in(*annotations)
        undescribed = {names[each] for each in annotated_records if each not in described}
        self.usage = DefaultUsage(table, names, undescribed)
        track_defaults(machine, self.usage)
        # Cache the searches for the defaults that a method or a default factory uses, because the
        # event loop needs them for each group of calls.
        self._defaults_of_method = cache(self._search_method)
        self._defaults_of_factory = cache(self._search_factory)
        self._reachable_defaults = self.with_owners_of_factories(
            self._reached_defaults(used_owners)
        )
        """The defaults that any method can reach, also through nested records and factories."""
        self.is_reached_by_methods = bool(self._places_of(used_owners))
        """Whether the code of any method names a record or function that has a default."""

    def _collect_owners(
        self, annotated_records: Iterable[type], used_owners: Iterable[Owner]
    ) -> tuple[dict[Owner, Iterable[Field]], dict[Owner, str]]:
        """Return the fields of each *owner* of defaults, and the name under which it is recorded.

        The owners are the methods, the records, the helper functions, and the machine's class.

        Arguments:
            annotated_records: The records that the class's annotations name.
            used_owners: The records and functions that the code of its methods uses.
        """
        machine_class = self._machine_class
        # The fields of a method are its optional parameters.
        owners: dict[Owner, Iterable[Field]] = {
            method.function: method.optional_parameters.values()
            for method in self._methods.values()
        }
        application_owners = list(filter(is_application_code, used_owners))
        # Add the records, such as dataclasses. ``record_fields`` returns nothing for a function.
        candidates: list[Owner] = [*annotated_records, *application_owners]
        for record in candidates:  # the list grows
            if record not in owners and (fields := record_fields(record)):
                owners[record] = fields
                # The checksum of such a field does not cover the record that its factory builds.
                candidates += [
                    field.annotation
                    for field in fields
                    if _is_factory_its_record_type(record, field)
                ]
        names = names_of(owners) | {machine_class: ATTRIBUTES}
        # Add the helper functions, whose fields are their parameters with a constant default.
        other_owners = [each for each in application_owners if each not in owners]
        helpers = {
            helper: fields
            for helper in other_owners
            if (fields := _constant_parameters(helper, machine_class))
        }
        names |= {helper: name + HELPER for helper, name in names_of(helpers).items()}
        owners |= helpers
        # Add the class. Its fields are its attributes, whose initial values are their defaults.
        owners[machine_class] = _initial_values(machine_class)
        return owners, names

    def declarations(self) -> dict[Place, int]:
        """Return a checksum of the source code of each default that the methods' code can reach.

        Members compare these to tell an edited default from one that merely has another value on
        each host. A default whose source cannot be read is left out.
        """
        source_reader = Declarations(self._machine_class.__module__.partition(".")[0])
        checksums = {}
        for place in self._reachable_defaults:
            owner, field = self._fields[place]
            if source_checksum := source_reader.checksum(owner, field.name):
                checksums[place] = crc32(msgspec.msgpack.encode((place, source_checksum)))
        return checksums

    def differences(self, previous: Program | None) -> tuple[set[Place], set[Place]]:
        """Return the defaults that have changed, and those that were added, since ``previous`` ran.

        ``previous`` is the program that last started on this directory. If it is unknown or has
        recorded no defaults, those in the snapshot are compared instead. The result includes the
        *dependent* fields: those whose default factory uses a changed or added default.
        """
        previous_table = previous.defaults if previous is not None else {}
        changed, added = self.differences_from(previous_table or self.usage.saved)
        # Releases up to 0.11.0 recorded no table. But they did record the methods' signatures, in
        # ``previous.machine``, and those show some of the defaults.
        if not previous_table and previous is not None and previous.machine is not None:
            for name, method in self._methods.items():
                for owner, key in legacy.changed_defaults(name, method, previous.machine):
                    changed.add((self.usage.names[owner], key))
            # A dependent field that is new counts as added, not as changed.
            changed |= self._with_dependent_fields(changed) - added
        return changed, self._with_dependent_fields(added)

    def unconfirmed(self, changed: set[Place], master_table: Table) -> set[Place]:
        """Return those ``changed`` defaults for which the master may have used another value.

        This member has changed those defaults since a call was logged. ``master_table`` has the
        checksums of the defaults that the master had for that call. A changed default is harmless
        if the master already had the same value, or did not use it (checksum 0).
        """
        own_table = self.usage.table
        differing = {
            (name, key)
            for name, key in changed
            # ``counterpart`` finds the owner's checksums even if the owner was renamed.
            if counterpart(master_table, own_table, name).get(key) not in (0, own_table[name][key])
        }
        # A default also differs if its factory uses one that differs.
        return changed & self._with_dependent_fields(differing)

    def differences_from(
        self, before: Table, *, only_direct: bool = False
    ) -> tuple[set[Place], set[Place]]:
        """Return the changed and the added defaults since a table.

        A field has also changed if its factory may use a changed default. With ``only_direct``, the
        factory must omit that default in a direct call.
        """
        changed, added = differences(before, self.usage.table)
        changed = {place for place in changed if not self._has_only_grown(place, before, added)}
        dependent = self._with_dependent_fields(changed, only_direct=only_direct)
        return changed | (dependent - added), added

    def _has_only_grown(self, place: Place, saved: Table, added: set[Place]) -> bool:
        """Return whether a default differs from the saved one only by new fields of its records.

        For example, the default ``Address()`` encodes differently once ``Address`` gains a field,
        but has not changed. That is so if it has the checksum in ``saved`` once the ``added``
        fields are removed from its encoding.
        """
        name, key = place
        owner, field = self._fields[place]
        nested_types = types_in(field.annotation)
        new_keys = set()
        for added_place in added:
            added_owner, _ = self._fields[added_place]
            if added_owner in nested_types:
                _, added_key = added_place
                new_keys.add(added_key)
        with suppress(Exception):  # the default is computed, or has no encoding
            without_new_keys = _without(msgspec.msgpack.decode(_encoded(owner, field)), new_keys)
            saved_checksum = counterpart(saved, self.usage.table, name)[key]
            return crc32(msgspec.msgpack.encode(without_new_keys)) == saved_checksum
        return False

    def _with_dependent_fields(
        self, places: set[Place], *, only_direct: bool = False
    ) -> set[Place]:
        """Return ``places`` and all fields whose default factory may use one of those defaults.

        A factory that builds a record changes its result whenever a default of that record changes.
        """
        extended = set(places)
        for place in self._fields if places else ():
            if places & self._defaults_of_factory(place, only_direct=only_direct):
                extended.add(place)
        if extended == places:
            return extended
        # Repeat until nothing is added, because a factory may use a field that was just found.
        return self._with_dependent_fields(extended, only_direct=only_direct)

    def with_defaults_of_factories(self, places: set[Place]) -> set[Place]:
        """Return ``places`` and all defaults that their factories may use, at any depth."""
        extended = places | self._used_by_factories(places)
        return extended if extended == places else self.with_defaults_of_factories(extended)

    def with_owners_of_factories(self, places: set[Place]) -> set[Place]:
        """Return ``places`` and all defaults of each record or function that their factories need.

        Unlike ``with_defaults_of_factories``, this includes the fields that those factories pass.
        """
        owners = {self._fields[place][0] for place in self._used_by_factories(places)}
        extended = places | self._places_of(owners)
        return extended if extended == places else self.with_owners_of_factories(extended)

    def _used_by_factories(self, places: set[Place]) -> set[Place]:
        searches = [self._defaults_of_factory(place, only_direct=False) for place in places]
        return set().union(*searches)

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
        return places and places & self._defaults_of_method(name, only_direct=only_direct).omitted

    def reached_by(self, names: Collection[str], *, only_direct: bool = False) -> set[Place]:
        """Return all defaults of the records and functions that some methods reach."""
        searches = [self._defaults_of_method(name, only_direct=only_direct) for name in names]
        return set().union(*(each.reached for each in searches))

    def describe_guesses(self, called: Collection[str]) -> str:
        """Return a text that lists the defaults which stand in for values that the data lacks.

        It is for a warning, as after the restore of an older backup. Each item reads
        ``Owner.field = value``. Listed are the defaults that were filled in during loading, and
        those that are newer than the snapshot and that a method named in ``called`` may use.
        """
        _, added = self.differences(previous=None)  # compared with the snapshot
        texts = []
        used = {place for name in called for place in self.used_by(name, added)}
        for place in sorted(self.usage.filled | used):
            value = "its default"
            with suppress(Exception):  # a factory may need the other fields
                value = printable(repr(default_value(*self._fields[place])), MAX_VALUE_CHARACTERS)
            texts.append(f"{self._label(place)} = {value}")
        return ", ".join(texts)

    def _search_method(self, name: str, *, only_direct: bool) -> _MethodDefaults:
        passed = omissions(
            [getattr(self._machine_class, name)], self._scope, only_direct=only_direct
        )
        return _MethodDefaults(self._reached_defaults(passed), self._omitted_defaults(passed))

    def _search_factory(self, place: Place, *, only_direct: bool) -> set[Place]:
        """Return the defaults that a field's factory may use; none if it has no factory."""
        _, factory = declared_default(*self._fields[place])
        passed = omissions_of_factory(factory, self._scope, only_direct=only_direct)
        return self._omitted_defaults(passed)

    def _reached_defaults(self, owners: Collection[Owner]) -> set[Place]:
        """Return the defaults of some records and functions, and of the records nested in them."""
        nested_records = record_types_in(*filter(record_fields, owners))
        return self._places_of([*owners, *nested_records])

    def _places_of(self, owners: Collection[Owner]) -> set[Place]:
        """Return the defaults of some records and functions."""
        names = {self.usage.names.get(owner, ATTRIBUTES) for owner in owners} - {ATTRIBUTES}
        return {(name, key) for name in names for key, own in self.usage.table[name].items() if own}

    def _omitted_defaults(self, passed: dict[Owner, set[str]]) -> set[Place]:
        """Return the defaults that the code behind a search's result may use."""
        fields = {place: self._fields[place] for place in self._places_of(passed)}
        return {each for each, (owner, field) in fields.items() if field.name not in passed[owner]}

    def _label(self, place: Place) -> str:
        owner, field = self._fields[place]
        return f"{owner.__name__}.{field.name}"


def _is_factory_its_record_type(owner: Owner, field: Field) -> bool:
    """Return whether a field is like ``payer: Payer = field(default_factory=Payer)``."""
    _, factory = declared_default(owner, field)
    return factory is field.annotation and record_fields(factory) is not None


def _initial_values(machine_class: type[Machine]) -> list[Field]:
    """Return a class's attributes as ``Field`` objects, with their initial values as defaults."""
    attributes = attributes_of(machine_class)
    return [
        Field(
            name,
            key=name,
            annotation=attributes.annotations[name],
            default=b"",  # no encoded form; ``plain_default`` has the value itself
            plain_default=value,
        )
        for name, value in attributes.initial.items()
    ]


def _constant_parameters(helper: Owner, machine_class: type) -> tuple[Field, ...]:
    """Return a helper function's parameters that have a constant default, as ``Field`` objects.

    A change of those defaults can then be detected like that of a record's field. The result is
    empty for a class, a lambda, a special method, or code of another package than
    ``machine_class``.
    """
    # The name of a special method begins with "__", and that of a lambda with "<".
    if type(helper) is not FunctionType or helper.__name__.startswith(("__", "<")):
        return ()
    application_package = machine_class.__module__.partition(".")[0]
    if is_third_party(helper, application_package):
        return ()
    with suppress(Exception):  # a signature evaluates annotations, which may raise anything
        # ``default`` is for an encoded form, which is not needed. ``plain_default`` has the value.
        return tuple(
            Field(name, key=name, annotation=Any, default=b"", plain_default=parameter.default)
            for name, parameter in inspect.signature(helper).parameters.items()
            if is_constant(parameter.default)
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
    """Return a checksum that changes if a field's default does.

    It is 0 if the field has no default, or only a marker for "not given". It covers the encoded
    value if there is one. Otherwise it covers the code, because calling a factory may have side
    effects. ``classes`` has the machine's class, followed by its records.
    """
    value, factory = declared_default(owner, field)
    if not field.has_default or (factory is None and is_sentinel(value)):
        return 0
    if _is_factory_its_record_type(owner, field):
        return 1  # any constant will do: the fields of that record have their own checksums
    with suppress(Exception):  # the value has no encoding
        if data := _encoded(owner, field):
            return crc32(data)
    machine, *records = classes
    # If a factory builds a record, hash only the record's name and the members that the code uses.
    # Adding a field or method to that record then does not count as a change of this default.
    partly_hashed = records if factory else ()
    return crc32(fingerprint_of([factory or value], machine, partly_hashed))
