"""Keeps a loop over a plain dict or set from skipping items when an inner call is undone.

An iterator of those counts slots, and no undo can put removed keys back into their slots. So if a
failed inner call has changed the keys of a dict that has an iterator, the whole call is repeated.
That inner call then raises its exception again, without running. A set may have another order in
the next attempt, so its iterators are invalidated instead, as are those of a call that cannot be
repeated. A loop over a list keeps its position, and Python stops one over a deque or an
``OrderedDict`` that was changed.

An iterator may be garbage, or belong to another thread, and so exist on one member alone. Finding
one must therefore never fail the call.
"""

import gc
from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import compress, islice, repeat
from operator import is_
from typing import Any, NamedTuple, NoReturn

from clusterconsensus.machine.atomic.layouts import Layouts
from clusterconsensus.machine.atomic.undo_log import UndoLog
from clusterconsensus.state import Draws

MAX_REPEATED_CALLS = 1_000_000
"""Limits the inner calls of all abandoned attempts together, which take a few seconds."""

_DICT_VIEWS: tuple[Any, ...] = ({}.keys(), {}.values(), {}.items())
_ITERATORS = frozenset(
    map(type, [*map(iter, _DICT_VIEWS), *map(reversed, _DICT_VIEWS), iter(set())])
)

type Keys = list[Any] | set[Any]


@contextmanager
def earlier_iterators() -> Iterator[list[Any]]:
    """Keep a block's objects in the collector's youngest generation, which is quick to search.

    The result lists the iterators that are there already. If the list itself has left that
    generation, then objects of the block may have too.
    """
    threshold = gc.get_threshold()[0]
    try:
        gc.set_threshold(0)  # the check for forbidden calls may undo ``gc.disable`` at any time
        yield _iterators_among(gc.get_objects(0))
    finally:
        if threshold:  # otherwise another thread may be about to restore it
            gc.set_threshold(threshold)


def _iterators_among(objects: list[Any]) -> list[Any]:
    return [*compress(objects, map(_ITERATORS.__contains__, map(type, objects)))]


class Savepoint(UndoLog):
    """The undo log of an inner call. It also notes where loops over its dicts would end."""

    def __init__(self, layouts: Layouts, outer: UndoLog | None) -> None:
        super().__init__(layouts)
        self._outer = outer
        self._ends: list[tuple[int, Iterator[Any], Iterator[Any]]] = []
        """A dict's id, an iterator before its last key, and one after it."""

    def save[T](self, value: T, attribute: str) -> T:
        """See ``UndoLog``."""
        known_count = len(self.seen)
        super().save(value, attribute)
        self._note_ends(known_count)
        return value

    def save_flat[T](self, value: T, attribute: str) -> T:
        """See ``UndoLog``."""
        known_count = len(self.seen)
        super().save_flat(value, attribute)
        self._note_ends(known_count)
        return value

    def _note_ends(self, known_count: int) -> None:
        new = [*islice(reversed(self.seen.values()), len(self.seen) - known_count)]
        for each in _of_kinds(new, dict):
            if keys := dict.keys(each):
                self._ends.append((id(each), _after(keys, len(keys) - 1), _after(keys, len(keys))))

    def include(self, inner: Savepoint) -> None:
        """Take over what a further inner call has saved, which has succeeded."""
        self.steps += inner.steps
        self.seen |= inner.seen
        self._ends += inner._ends

    def close(self) -> None:
        """Drop the iterators, which would look like loops if a traceback kept them."""
        self._ends = []

    def keys(self, ignored_ids: Container[int]) -> dict[int, Keys]:
        """Return the keys of the dicts and sets by id. Those of a set have no order."""
        found = _of_kinds([*self.seen.values()], dict, set)
        return {id(each): _keys_of(each) for each in found if id(each) not in ignored_ids}

    def changed_ids(self, keys: Mapping[int, Keys]) -> set[int]:
        """Return the ids of the containers that differ from an earlier result of ``keys``."""
        return {key for key, earlier in keys.items() if earlier != _keys_of(self.seen[key])}

    def moved_ids(self, ignored_ids: Container[int]) -> set[int]:
        """Return the ids of the dicts whose keys the undo has moved. Members may differ in that.

        It happens without a change of ``keys`` if the call has removed what it added.
        """
        return {key for key, *ends in self._ends if key not in ignored_ids and _has_moved(*ends)}

    def loops(self, ids: set[int], earlier: list[Any] | None) -> dict[int, list[Any]]:
        """Return the application's unfinished iterators of some containers; see ``_loops``."""
        return _loops({key: self.seen[key] for key in ids}, earlier, self._own_iterators())

    def _own_iterators(self) -> Iterator[object]:
        for _, *ends in self._ends:
            yield from ends
        if isinstance(self._outer, Savepoint):
            yield from self._outer._own_iterators()


def _loops(
    containers: Mapping[int, Any], earlier: list[Any] | None, own: Iterable[object] = ()
) -> dict[int, list[Any]]:
    """Return the unfinished iterators of some containers, by the container's id.

    Arguments:
        earlier: The result of ``earlier_iterators``. Without one, all objects are searched.
        own: The library's iterators, which are left out.
    """
    if not containers:
        return {}
    objects = gc.get_objects(0)
    if not any(map(is_, objects, repeat(earlier))):
        objects = gc.get_referrers(*containers.values())
    ignored_ids = {*map(id, own), *map(id, earlier or ())}
    loops: dict[int, list[Any]] = {}
    for iterator in _iterators_among(objects):
        if id(iterator) not in ignored_ids:
            for key in containers.keys() & map(id, gc.get_referents(iterator)):
                loops.setdefault(key, []).append(iterator)
    return loops


def invalidate(container: Any, iterators: list[Any]) -> None:
    """Make the iterators of a dict or set raise ``RuntimeError``, as they would without the undo.

    An iterator that has once seen another size raises at each later step.
    """
    placeholder = object()
    if isinstance(container, dict):
        dict.__setitem__(container, placeholder, None)
    else:
        set.add(container, placeholder)
    for iterator in iterators:
        with suppress(RuntimeError):
            next(iterator, None)
    (dict.pop if isinstance(container, dict) else set.remove)(container, placeholder)


def _has_moved(before_last: Iterator[Any], after_last: Iterator[Any]) -> bool:
    try:
        return len([*before_last]) != 1 or bool([*after_last])
    except RuntimeError:  # an iterator has found too many keys
        return True


def _of_kinds(objects: list[Any], *kinds: type) -> list[Any]:
    found = compress(objects, map(issubclass, map(type, objects), repeat(kinds)))
    return [each for each in found if not isinstance(each, OrderedDict)]


def _after(keys: Iterable[Any], count: int) -> Iterator[Any]:
    iterator = iter(keys)
    next(islice(iterator, count, count), None)
    return iterator


def _keys_of(container: Any) -> Keys:
    return [*dict.keys(container)] if isinstance(container, dict) else set(container)


class Failure(NamedTuple):
    """The outcome of an inner call that later attempts do not run."""

    error: Exception
    arguments: tuple[Any, ...]
    content: UndoLog | None
    """Restores the exception's values, which a handler may have changed."""
    last_number: int
    """The number of the last inner call within that call."""
    draws: Draws
    """The ids and random numbers that were drawn until that call ended."""
    looped_sets: Mapping[int, Any]
    """By their ids, the sets that it changed during a loop."""

    def raise_again(self, earlier: list[Any] | None) -> NoReturn:
        """End the loops over its sets, and raise the exception, as the inner call did."""
        for key, iterators in _loops(self.looped_sets, earlier).items():
            invalidate(self.looped_sets[key], iterators)
        if self.content is not None:
            self.content.undo()
        object.__setattr__(self.error, "args", self.arguments)
        raise self.error.with_traceback(None)
