"""Finds the objects of a state that a call could reach without ``self``.

The rule: an object is *exposed* if it has a weak reference, or more strong ones than the state
accounts for. That covers every global variable, cache and thread, without searching any.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Set
from itertools import accumulate, chain, compress, repeat
from typing import Any
from weakref import getweakrefcount

from clusterconsensus.codec.kinds import CONTAINERS, kind_of
from clusterconsensus.machine.atomic.layouts import LAYOUTS
from clusterconsensus.machine.atomic.plan import plan_of
from clusterconsensus.machine.indexes.catalog import SLOT, Catalog, TableIndexes
from clusterconsensus.machine.readings.outside import OutsideObjects
from clusterconsensus.machine.readings.parts import (
    can_change,
    counts_of,
    references_of,
    without_atoms,
)
from clusterconsensus.machine.readings.watch import SpoiledError, Watch
from clusterconsensus.util.memory import release_soon

STEP_OBJECTS = 4_000
MANY_OBJECTS = 20_000
"""``may_be_exposed`` looks into the next layer of a state only while it has fewer objects."""
MAX_DEPTH = 6


def _sizes_of(objects: list[Any]) -> Iterable[int]:
    """Return the number of items in each object, or nothing if none is a container."""
    classes = set(map(type, objects))
    if classes <= CONTAINERS.keys():
        return map(len, objects)
    if classes.isdisjoint(CONTAINERS):
        return ()
    return [len(each) if type(each) in CONTAINERS else 0 for each in objects]


def _with_several_references(objects: list[Any], known: Mapping[int, int]) -> list[Any]:
    """Return the objects that can change, and have a weak reference or several strong ones.

    That of the list does not count, nor do as many as ``known`` has for an object's id.
    """
    counts, base = counts_of(objects)
    return [
        each
        for each, count in zip(objects, counts, strict=True)
        if count - known.get(id(each), 0) > base + 1 or getweakrefcount(each)
        if can_change(each)
    ]


def _indexed_tables(machine: object) -> list[TableIndexes]:
    catalog: Catalog | None = getattr(machine, SLOT, None)
    return [*catalog.tables.values()] if catalog else []


def _outer_layers(machine: object) -> list[Collection[Any]]:
    """Return the attributes, their items, and in a small state the deeper parts."""
    values = vars(machine)
    flat = plan_of(type(machine)).flat
    owners = without_atoms([each for name, each in values.items() if name not in flat])
    layers: list[Collection[Any]] = [
        each.values() if type(each) is dict else references_of([each]) for each in owners
    ]
    newest = layers
    for _ in range(MAX_DEPTH):
        if sum(map(len, layers)) >= MANY_OBJECTS:
            break
        newest = [without_atoms(references_of(without_atoms([*chain.from_iterable(newest)])))]
        layers = layers + newest
    return [values.values(), *layers]


def may_be_exposed(machine: object) -> bool:
    """Return whether an outer object has several references, in one step and without a census."""
    try:
        objects = [*chain.from_iterable(_outer_layers(machine))]
        counts, base = counts_of(objects)
        objects = [
            *compress(objects, map((base + 1).__lt__, counts)),
            *filter(getweakrefcount, objects),
        ]
        known = Counter(id(each.rows) for each in _indexed_tables(machine))
        return bool(_with_several_references(without_atoms(objects), known))
    except TypeError:  # a compiled value
        return True


class Census:
    """A count of the references within a state, in short steps. Calls may run between them.

    Arguments:
        skipped: The ids of the objects that are neither counted nor entered. It may grow.
        unentered_ids: Those of the objects whose references the caller passes to ``note`` itself.
    """

    def __init__(self, skipped: Set[int], unentered_ids: Set[int] = frozenset()) -> None:
        self._unentered = unentered_ids
        self._skipped = skipped
        self._unvisited: list[Any] = []
        self._shared: dict[int, Any] = {}
        """By id, the objects that have more than one reference."""
        self._unexplained: dict[int, int] = {}
        """By id, how many of those references were not found yet."""

    @property
    def exposed(self) -> list[Any]:
        """The exposed objects, once all parts of the state have been counted."""
        return list(map(self._shared.__getitem__, self._unexplained))

    def close(self) -> None:
        """Let go of all objects."""
        held = [self._unvisited, self._shared]
        self._unvisited, self._shared = [], {}
        release_soon(held)

    def note(self, references: list[Any], weight: int = 1) -> Iterator[None]:
        """Count and empty a list that has an item for each of some references of the state.

        With a ``weight`` of 2, each item also stands for a reference from a copy of its owner.
        """
        first_met: set[int] = set()
        """The objects whose counts include the references from this list."""
        while references:
            batch = without_atoms(references[-STEP_OBJECTS:])
            del references[-STEP_OBJECTS:]
            if batch:
                self._note_batch(batch, weight, first_met)
            del batch
            yield

    def visit(self) -> Iterator[None]:
        """Count the references within all objects that have been noted, and within their parts."""
        while self._unvisited:
            owners = self._unvisited[: -STEP_OBJECTS // 4 : -1]
            if sizes := list(accumulate(_sizes_of(owners))):
                del owners[bisect_left(sizes, STEP_OBJECTS) + 1 :]
            del self._unvisited[-len(owners) :]
            for ids in (self._skipped, self._unentered):
                if ids and not ids.isdisjoint(map(id, owners)):
                    owners = [each for each in owners if id(each) not in ids]
            # ``owners`` stay alive meanwhile, so that their references remain.
            yield from self.note(references_of(owners))

    def excuse_indexes(self, machine: object) -> Iterator[None]:
        """Count the references from a machine's indexes, through which no call changes anything."""
        for indexes in _indexed_tables(machine):
            self._explain(id(indexes.rows), 1)
            yield

    def _note_batch(self, batch: list[Any], weight: int, first_met: set[int]) -> None:
        counts, base = counts_of(batch)
        if counts.count(base + weight) == len(counts) and not any(map(getweakrefcount, batch)):
            self._unvisited += batch
            return
        is_frozen = not any(kind_of(cls).is_mutable for cls in set(map(type, batch)))
        if is_frozen and not without_atoms(references_of(batch)):
            return  # such as the keys of a table, which an index refers to
        for each, count in zip(batch, counts, strict=True):
            key = id(each)
            if key in self._shared:
                self._explain(key, weight + (key in first_met))
            elif key not in self._skipped:
                unexplained = count + getweakrefcount(each) - base - weight
                if unexplained > 0:
                    if not can_change(each):
                        continue
                    self._shared[key] = each
                    self._unexplained[key] = unexplained
                    first_met.add(key)
                self._unvisited.append(each)

    def _explain(self, key: int, count: int) -> None:
        if (rest := self._unexplained.pop(key, 0) - count) > 0:
            self._unexplained[key] = rest


class Survey(Watch):
    """A search for the exposed objects of a machine, whose calls go on.

    A call may expose any object that it uses, also one that has been counted. Such an object stays
    a *suspect* unless it has only one reference afterwards.
    """

    def __init__(self, machine: object) -> None:
        super().__init__(machine)
        self._known_values = dict(vars(machine))
        """The attributes after the last call."""
        self._suspects: dict[int, Any] = {}
        self._recent: dict[int, Any] = {}
        """The objects that calls have used since the last step."""
        self._taken: list[tuple[Any, str]] = []
        """The values that the current call has got, with their attributes."""
        self._met: set[int] = set()
        """The ids of the objects that have been looked into since the call began or ended."""
        self._census = Census(self._suspects.keys())

    def steps(self) -> Generator[None]:
        """Search in short steps. After a failure, ``finish`` raises."""
        try:
            yield from OutsideObjects(self._machine).steps()  # the reading's search is then quick
            yield from self._search()
        except SpoiledError as error:
            self.spoil(str(error))
        except Exception as error:
            self.spoil(f"the state could not be searched ({type(error).__name__})")

    def _search(self) -> Iterator[None]:
        census = self._census
        attributes = census.note([*self._known_values.values()], weight=2)
        for _ in chain(attributes, census.visit(), census.excuse_indexes(self._machine)):
            yield
            self._sift_recent()
        # The census itself has referred to some of these, and calls have removed references.
        doubtful = [*self._suspects.values(), *census.exposed]
        self._suspects.clear()
        census.close()
        while doubtful:
            self._recent.update((id(each), each) for each in doubtful[-STEP_OBJECTS:])
            del doubtful[-STEP_OBJECTS:]
            self._sift_recent()
            yield

    def finish(self) -> list[Any]:
        """Stop observing, and return all objects that may be exposed now.

        Raises:
            SpoiledError: a call has used too many objects.
        """
        try:
            self._sift_recent()
            return list(self._suspects.values())
        finally:
            self.close()

    def close(self) -> None:
        """Stop observing, and let go of all objects."""
        super().close()
        self._census.close()
        self._suspects.clear()
        self._recent.clear()
        self._known_values = {}

    def _sift_recent(self) -> None:
        self.check()
        objects = [each for key, each in self._recent.items() if key not in self._suspects]
        self._recent.clear()
        known = Counter(map(id, self._known_values.values()))
        known.update(id(each.rows) for each in _indexed_tables(self._machine))
        self._suspects.update((id(each), each) for each in _with_several_references(objects, known))

    # -- Observer

    def on_call(self) -> None:
        """Do nothing: a change before the reading belongs in it."""

    def on_value(self, value: Any, attribute: str) -> None:
        """Note a value with the parts that it has before the call."""
        if not self._problem and type(value) not in LAYOUTS.atoms:
            self._taken.append((value, attribute))
            super().on_value(value, attribute)

    def on_table(self, rows: dict[Any, Any], attribute: str) -> None:
        """Do nothing: a call never gets the dict itself."""

    def _end_call(self, values: Mapping[str, Any], stored: Iterable[Any]) -> None:
        """Note all that a call has used or stored, with the parts that it has now."""
        taken, self._taken = self._taken, []
        taken += zip(stored, repeat("a table"))
        known, self._known_values = self._known_values, dict(values)
        taken += [(value, name) for name, value in values.items() if known.get(name) is not value]
        self._met.clear()
        self._renew_allowance()
        for value, attribute in taken:
            super().on_value(value, attribute)
        self._met.clear()

    def _take(self, value: Any, attribute: str) -> None:
        layer = without_atoms([value])
        while unmet := {id(each): each for each in layer if id(each) not in self._met}:
            for each in unmet.values():
                self._charge(each)
            self._met.update(unmet)
            self._recent.update(unmet)
            layer = without_atoms(references_of([*unmet.values()]))
