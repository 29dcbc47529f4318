"""Shows a snapshot or a digest the state of an earlier moment, while calls go on.

Copies are shallow, and refer to the original parts. So a reader knows each object by the id of its
original, which preserves sharing, links and cycles. It must look an object up in the step that
reads its content, and may carry an iterator into a later step only over a result of ``stable``.
"""

from collections.abc import Callable, Collection, Container, Generator, Iterable, Iterator, Mapping
from contextlib import closing
from functools import partial
from typing import Any
from weakref import getweakrefcount

from clusterconsensus.codec.kinds import IMMUTABLE_CONTAINERS, MUTABLE_CONTAINERS
from clusterconsensus.machine.atomic.layouts import LAYOUTS
from clusterconsensus.machine.atomic.plan import plan_of
from clusterconsensus.machine.readings.copies import copy_with
from clusterconsensus.machine.readings.outside import OutsideObjects
from clusterconsensus.machine.readings.parts import references_of, without_atoms
from clusterconsensus.machine.readings.references import Census
from clusterconsensus.machine.readings.watch import SpoiledError, Watch
from clusterconsensus.util.memory import SLICE_OBJECTS, release, release_soon
from clusterconsensus.util.tracking import acyclic

MANY_ITEMS = 4_000
"""A container with more items is copied only once for a reader, and its copy is freed in steps."""

_BUILT_IN: tuple[type[Any], ...] = (*MUTABLE_CONTAINERS, bytearray)
_DICTS = tuple(cls for cls in _BUILT_IN if issubclass(cls, dict))
"""A call may have an attribute of such a class behind a view."""
_EXPOSED = "has an object that is also referred to from outside the state"


class StoppedState:
    """The attributes of a machine that does not change until the reader has finished."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self.values = values

    def stable(self, value: Any) -> Any:
        """Return an object as it was. A container stays so in later steps, but its items do not."""
        return value

    def earlier(self, objects: list[Any]) -> list[Any]:
        """Return objects of one class as they were: the same list, if none may have changed."""
        return objects

    def whole(self, value: Any, kept_ids: Container[int] = ()) -> Any:
        """Return a value with all its parts as they were, except for those with some ids."""
        return value


STOPPED = StoppedState({})
"""For values that no call can change."""


class EarlierState(Watch, StoppedState):
    """The attributes of an atomic machine as they are now, until ``close``.

    Arguments:
        exposed: The objects that a call may change without getting them from ``self``, as a
            ``Survey`` has found them. None if the moment leaves no time for one. A change
            may then escape, so the caller must confirm a result before it acts on that.
    """

    def __init__(self, machine: object, exposed: Collection[Any] | None = None) -> None:
        StoppedState.__init__(self, dict(vars(machine)))
        gated = plan_of(type(machine)).gated
        Watch.__init__(self, machine)
        self._copies: dict[int, Any] = {}
        """By id, a copy of each object that a call may have changed, or of a large container."""
        self._taken: dict[int, Any] = {}
        """By id, the objects that have a copy, as have all that they reach."""
        self._listed: list[Any] = []
        """The large containers that were copied for the reader. This keeps their ids unique."""
        self._replaced: set[str] = set()
        """The attributes that calls have assigned. All that they reach is new, or has a copy."""
        self._stored_ids: set[int] = set()
        """The same for rows. Only a still newer object can get such an id again."""
        self._has_had_calls = False
        self._has_exposed_copies = False
        """Whether the exposed objects have been copied. Any further one spoils the reading."""
        self._loose_ids: set[int] = set()
        """The dicts that have a copy of their own. One may be the ``__dict__`` of a record."""
        self._outside = OutsideObjects(machine, self._taken)
        self._watches_outside = exposed is not None
        for name in self.values.keys() - gated:  # a call does not show these
            self.on_value(self.values[name], name)
        for each in exposed or ():
            self.on_value(each, "what is shared, or referred to from outside the state,")
        self._has_exposed_copies = True
        self._renew_allowance()

    def close(self) -> None:
        """Stop observing, and free the copies in steps."""
        release_soon(self._let_go())

    def _let_go(self) -> list[Any]:
        """Stop observing, and return all that remains to be freed."""
        super().close()
        for value in self.values.values():  # other references keep their items, so this is quick
            self._copies.pop(id(value), None)
        held = [self.values, self._copies, self._taken, self._listed, self._stored_ids]
        held.append(self._outside.release())
        self.values, self._copies, self._taken, self._listed = {}, {}, {}, []
        self._stored_ids = set()
        return held

    def read[T](self, steps: Generator[None, None, T]) -> Generator[None, None, T]:
        """Run the steps of a reader, and then verify that no change has escaped.

        Raises:
            SpoiledError: the result may be wrong.
        """
        with closing(steps):
            try:
                while True:
                    self.check()
                    next(steps)
                    yield
            except StopIteration as finished:
                result: T = finished.value
            except SpoiledError:
                raise
            except Exception as error:  # the copies may be the cause, so the repetition decides
                raise SpoiledError(
                    f"the state could not be read ({type(error).__name__})"
                ) from None
        self._watches_outside = False  # a later change cannot enter the result
        if self._has_had_calls:
            yield from self._find_exposed()
        self.check()
        yield from _release_in_steps(self._let_go())  # the next reading would count the copies
        return result

    def _find_exposed(self) -> Iterator[None]:
        """Spoil the reading if an object without a copy is exposed, for example by a query."""
        names = [name for name, value in self.values.items() if type(value) in _DICTS]
        table_ids = {id(self.values[name]) for name in names}
        # The references from the reader's other copies would count as outside ones.
        keys = [key for key in map(id, self._listed) if key not in table_ids]
        unneeded = [
            self._listed,
            *(self._copies.pop(key) for key in keys if key not in self._taken),
        ]
        self._listed = []
        yield from _release_in_steps(unneeded)
        with closing(Census(self._taken.keys(), unentered_ids=table_ids)) as census:
            yield from census.note([*self.values.values()], weight=2)  # ``values`` is a copy too
            for name in names:
                if id(self.values[name]) not in self._taken:
                    rows = self._copy_of_container(self.values[name])
                    yield from census.note(references_of([rows]), weight=2)
                    del rows
            yield from census.visit()
            yield from census.excuse_indexes(self._machine)
            if any(id(each) not in self._taken for each in census.exposed):
                self.spoil(f"the state {_EXPOSED}")

    # -- Observer

    def on_call(self) -> None:
        """Keep the objects exposed that the call could get from a variable, and then drop."""
        try:
            if self._watches_outside and not self._problem:
                self._outside.update()
        except SpoiledError as error:
            self.spoil(str(error))
        except Exception as error:
            self.spoil(f"the class's variables could not be searched ({type(error).__name__})")

    def on_table(self, rows: dict[Any, Any], attribute: str) -> None:
        """Copy a table without its rows, unless that was done."""
        if not (self._problem or attribute in self._replaced):
            try:
                self._copy_of_container(rows)
            except MemoryError:
                self.spoil(f"there is not enough memory to copy {attribute}")

    def _end_call(self, values: Mapping[str, Any], stored: Iterable[Any]) -> None:
        """Note the attributes and rows that a call has stored, so that they are never copied."""
        self._has_had_calls = True
        self._stored_ids.update(map(id, without_atoms(list(stored))))
        self._replaced.update(
            name for name, value in self.values.items() if values.get(name) is not value
        )

    def _take(self, value: Any, attribute: str) -> None:
        if attribute in self._replaced or id(value) in self._stored_ids:
            return
        pending = [value]

        def noted(part: Any) -> Any:
            pending.append(part)
            return part

        for each in pending:  # the list grows
            cls = type(each)
            if id(each) in self._taken or not LAYOUTS[cls]:
                continue
            self._charge(each)
            if self._has_exposed_copies and self._may_have_changed(each):
                raise SpoiledError(_EXPOSED)
            if cls in _BUILT_IN or cls in IMMUTABLE_CONTAINERS:
                copy = self._copies.get(id(each))
                if copy is None:
                    copy = each.copy() if cls in _BUILT_IN else each
                pending += without_atoms(references_of([copy]))
                if cls is dict:
                    self._loose_ids.add(id(each))
            else:
                copy = copy_with(each, noted)
                if cls.__dictoffset__:  # the state may also hold that dict itself
                    self._copies.setdefault(id(vars(each)), vars(copy))
                    self._taken[id(vars(each))] = vars(each)
            self._copies[id(each)] = copy
            self._taken[id(each)] = each

    def _may_have_changed(self, value: Any) -> bool:
        """Return whether a call may have got an object without a copy, other than from ``self``."""
        kept = self._outside.kept
        is_kept = id(value) in kept or (type(value).__dictoffset__ and id(vars(value)) in kept)
        return bool(is_kept or getweakrefcount(value) or self._is_loose([value]))

    def _is_loose(self, objects: list[Any]) -> bool:
        """Return whether a record without a copy may have been changed through its ``__dict__``."""
        if not (self._loose_ids and type(objects[0]).__dictoffset__):
            return False
        records = (each for each in objects if id(each) not in self._taken)
        return not self._loose_ids.isdisjoint(map(id, map(vars, records)))

    def _copy_of_container(self, container: Any) -> Any:
        if id(container) not in self._copies:
            copy = container.copy()
            self._copies[id(container)] = acyclic(copy) if type(copy) in (dict, list) else copy
        return self._copies[id(container)]

    # -- for the reader

    def stable(self, value: Any) -> Any:
        """See ``StoppedState``."""
        if id(value) in self._copies:
            return self._copies[id(value)]
        if type(value) in _BUILT_IN:
            if len(value) <= MANY_ITEMS:
                return value.copy()
            self._listed.append(value)
            return self._copy_of_container(value)
        if isinstance(value, _BUILT_IN):  # a subclass may have its own ``copy``
            return copy_with(value, lambda part: part)
        return self.earlier([value])[0]

    def earlier(self, objects: list[Any]) -> list[Any]:
        """See ``StoppedState``."""
        if self._is_loose(objects):
            raise SpoiledError(f"the state {_EXPOSED}")
        if self._copies.keys().isdisjoint(map(id, objects)):
            return objects
        return list(map(self._copies.get, map(id, objects), objects, strict=True))

    def whole(self, value: Any, kept_ids: Container[int] = ()) -> Any:
        """See ``StoppedState``."""
        cls = type(value)
        if not self._copies or id(value) in kept_ids or not LAYOUTS[cls]:
            return value
        source = self._copies.get(id(value), value)
        if cls in (list, tuple, set) and LAYOUTS.atoms.issuperset(map(type, source)):
            return source
        return copy_with(source, partial(self.whole, kept_ids=kept_ids))


def _release_in_steps(objects: list[Any]) -> Iterator[None]:
    while objects:
        release(objects, SLICE_OBJECTS)
        yield


def read_beside_calls[T](
    machine: object,
    reader: Callable[[StoppedState], Generator[None, None, T]],
    exposed: Collection[Any] | None = None,
) -> Generator[None, None, T]:
    """Run a reader on the state that an atomic machine has at the first step, which is short.

    Raises:
        SpoiledError: the result may be wrong.
    """
    with EarlierState(machine, exposed) as state:
        del exposed
        yield
        state.check()
        return (yield from state.read(reader(state)))
