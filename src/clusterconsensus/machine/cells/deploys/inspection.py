"""Checks that a class can read all data, before its member starts. Nothing changes."""

from collections.abc import Iterator
from operator import methodcaller
from typing import Any

from clusterconsensus.machine.cells.deploys.takeover import (
    checksum_of,
    conversions,
    initial_checksums,
    new_attributes,
    rewrite,
)
from clusterconsensus.machine.cells.layouts.binding import retires
from clusterconsensus.machine.cells.layouts.conformity import places_below, walk
from clusterconsensus.machine.cells.layouts.layout import KEY, TYPED_DICT, VALUE
from clusterconsensus.machine.cells.layouts.matching import corresponding_places, could_hold
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES
from clusterconsensus.machine.cells.stored.trees import HAS_LINKS, unpack
from clusterconsensus.machine.cells.values.reader import Reader
from clusterconsensus.machine.cells.values.records import loss_of

_IN_STEPS = "keep the earlier annotation, or add a new field or attribute and move the data"


def problem_of(replica: Replica) -> str:
    """Return why a class must not start on a store, with the edit to make, or "".

    A class that has been master may always start, so that a crashed member can return during a
    deploy. The calls that would lose a value are then refused one by one.
    """
    binding, declaration = replica.binding, replica.declaration
    version = replica.description.layout.version
    if binding.is_new and binding.conflict:
        return binding.conflict
    try:
        new_attributes(replica, version)
        if not binding.is_new:
            return ""
        for name in filter(replica.is_stored, declaration.hints):
            if reason := _Inspection(replica).problem_in(name):
                return f"this version cannot read {declaration.name}.{name}: {reason}"
        for name in conversions(replica, version):
            rewrite(replica, version, methodcaller("open", name))
    except TypeError as error:
        return str(error)
    return _renamed_attribute(replica)


def misreading_of(replica: Replica) -> str:
    """Return a problem for which queries would give wrong results, or "". It decodes no rows."""
    binding = replica.binding
    return (binding.conflict or _renamed_attribute(replica)) if binding.may_misfit else ""


class _Inspection:
    """Decodes the values of an attribute, and compares those with a changed annotation."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._reader = Reader(replica.new_source())
        self._checked = places_below(replica.description, replica.binding.narrowed)
        self._seen: dict[tuple[int, int], Any] = {}
        previous, layout = replica.binding.previous, replica.description.layout
        self._removed_keys = {
            id(after.parts): before.parts.keys() - after.parts.keys()
            for _, _, pairs in corresponding_places(previous, layout)
            for before, after in pairs
            if before.name == after.name == TYPED_DICT
        }
        """The keys that each ``TypedDict`` has lost, by the id of its parts."""

    def problem_in(self, name: str) -> str:
        """Return the first problem, or ""."""
        try:
            for value, place in self._values(name):
                reason = self._reader.loss or (self._misfit(value, place) if self._checked else "")
                if reason:
                    return reason
                self._reader.forget_constants()
                if not self._reader.objects:
                    self._seen.clear()
        except (TypeError, ValueError) as error:  # also from a key's hash, or a URL's parser
            return str(error)
        return ""

    def _values(self, name: str) -> Iterator[tuple[Any, int]]:
        replica, read = self._replica, self._reader.read
        yield read(replica.store[ATTRIBUTES][name]), replica.description.layout.attributes[name]
        replica.check_keys(name)
        rows = replica.store[name]
        keys, values = (replica.description.row_place(name, part) for part in (KEY, VALUE))
        for key in rows.cells:
            yield key, keys
            yield read(rows[key]), values

    def _misfit(self, value: Any, place: int) -> str:
        description = self._replica.description
        for part, own_place, position, field in walk(description, value, place, self._seen):
            if own_place not in self._checked:
                continue
            if position is None:
                where = f"in {field} " if field else ""
                return f"the stored {part!r:.80} {where}does not fit its annotation: {_IN_STEPS}"
            cls = description.types[own_place][position]
            parts = description.layout.places[own_place][position].parts
            for key in sorted(self._removed_keys.get(id(parts), ())):
                if key in part and not retires(description.layout.retired, cls, key):
                    return loss_of(cls.__name__, key)
        return ""


def _renamed_attribute(replica: Replica) -> str:
    """Refuse a new attribute that has the type of one whose data the same edit leaves behind."""
    previous, layout = replica.binding.previous, replica.description.layout
    initial = initial_checksums(replica)
    removed = previous.attributes.keys() - layout.attributes.keys() - set(layout.retired)
    for old in sorted(filter(replica.is_stored, removed)):
        if checksum_of(replica, old) == initial.get(old):
            continue
        for new in layout.attributes:
            if replica.is_stored(new) or _has_no_more(replica, old, replica.initial[new]):
                continue
            if could_hold(previous, old, layout, new):
                return (
                    f"{replica.declaration.name}.{old} seems to have been renamed to {new!r}, "
                    "which would start without its data: keep both and move the data, or discard "
                    f'it with retired=["{old}"]'
                )
    return ""


def _has_no_more(replica: Replica, name: str, initial: Any) -> bool:
    """Return whether an attribute and an initial value are equal scalars, or both empty."""
    if replica.has_rows(name):
        return not (replica.store[name].cells or initial)
    cell = replica.store[ATTRIBUTES][name]
    if cell.startswith(HAS_LINKS):
        return False
    tree = unpack(cell)
    return bool(tree[1:2] == [[]] and not initial if type(tree) is list else tree == initial)
