"""The decoded objects that all queries share. No call, snapshot or digest ever sees them.

So a query that changes one can mislead only the later queries of its own member, and only until
``is_intact`` notices that.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from itertools import chain, islice, repeat
from typing import Any

from clusterconsensus.machine.cells.sessions.checkout import Roots
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.stored.sections import Section
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES, CONSTANTS, OBJECTS, Changes
from clusterconsensus.machine.cells.stored.trees import HAS_LINKS, links_of
from clusterconsensus.machine.cells.values.chunks import NOTHING_LOADED
from clusterconsensus.machine.cells.values.forms import UnreadableError, UnstorableError
from clusterconsensus.machine.cells.values.reader import Reader
from clusterconsensus.machine.cells.values.writer import Writer

SCAN_ROWS = 100
"""A query that decodes this many rows is a scan. Those rows stay while their table is in use."""
MAX_OTHER_ROWS = 5_000
"""This many other rows stay."""


class CachedSection(dict[Any, Any]):
    """The decoded cells of a section. Finding a cached one runs no Python code."""

    __slots__ = ("decoded", "is_used", "reader", "section")

    reader: Reader
    section: Section
    decoded: list[Any]
    """The keys that the running query has decoded."""
    is_used: bool
    """Whether a query has used it since the last sweep."""

    def __missing__(self, key: Any) -> Any:
        value = self[key] = self.reader.read(self.section[key])
        self.decoded.append(key)
        return value


class Cache:
    """The cached values of one replica, for as long as that has the same binding."""

    def __init__(self, replica: Replica) -> None:
        self._store = replica.store
        self._reader = Reader(replica.new_source())
        self._sections: dict[str, CachedSection] = {}
        self._others: deque[tuple[CachedSection, Any]] = deque()
        self._written_objects: set[int] = set()
        self._round: Iterator[tuple[str, Any]] = iter(())

    def section(self, name: str) -> CachedSection:
        """Return the cached values of a section."""
        found = self._sections.get(name)
        if found is None:
            found = self._sections[name] = CachedSection()
            found.reader, found.section, found.decoded = self._reader, self._store[name], []
        found.is_used = True
        return found

    def follow(self, changes: Changes) -> None:
        """Forget the values that a committed batch has written.

        A shared object is later filled again in place, so that all its holders can stay.
        """
        if not self._sections:
            return
        for name in self._sections.keys() & changes.cleared:
            self._sections.pop(name).clear()
        for name in self._sections.keys() & changes.cells.keys():
            cached = self._sections[name]
            for key, _, _, _ in changes.cells[name]:
                cached.pop(key, None)
        if OBJECTS in changes.cells:
            self._written_objects.update(
                filter(self._reader.objects.__contains__, changes.new_cells(OBJECTS))
            )

    def begin_query(self) -> bool:
        """Bring the shared objects up to date. Return False if the cache must be replaced.

        That is also the case once most of its objects have been deleted.
        """
        if not self._reader.objects:
            return True
        stored = self._store[OBJECTS].cells
        if self._written_objects:
            written, self._written_objects = self._written_objects, set()
            try:
                self._reader.refill(filter(stored.__contains__, written))
            except UnreadableError:
                return False
        return len(self._reader.objects) <= 2 * len(stored) + MAX_OTHER_ROWS

    def end_query(self, used: Roots) -> None:
        """Drop the oldest of the rows that no scan has decoded."""
        for name in used:
            cached = self._sections[name]
            if cached.decoded:
                if name != ATTRIBUTES and len(cached.decoded) < SCAN_ROWS:
                    self._others += [(cached, key) for key in cached.decoded]
                cached.decoded.clear()
                self._reader.forget_constants()
        while len(self._others) > MAX_OTHER_ROWS:
            cached, key = self._others.popleft()
            cached.pop(key, None)

    def sweep(self) -> bool:
        """Drop what no query has used since the last sweep. Return whether anything remains."""
        for name, cached in list(self._sections.items()):
            if not cached.is_used:
                self._sections.pop(name).clear()
            cached.is_used = False
        self._reader.source.cache.sweep(is_forced=True)
        return bool(self._sections)

    # -- the check for changes

    def size_of(self, used: Roots, limit: int) -> int:
        """Return the bytes of some cells and all that they reach, or a number above a limit."""
        pending = [(name, key) for name, values in used.items() for key in values]
        size = 0
        for name, key in pending:  # the list grows, and a cycle ends at the limit
            cell = self._store[name][key]
            if (size := size + len(cell)) > limit:
                break
            if cell.startswith(HAS_LINKS):
                objects, constants = links_of(cell)
                pending += [(OBJECTS, each) for each in objects]
                pending += [(CONSTANTS, each) for each in constants]
        return size

    def next_in_turn(self, count: int) -> Roots:
        """Return up to a number of cached values. Successive calls return them all, in rounds."""
        addresses = list(islice(self._round, count))
        if not addresses:
            keys = [zip(repeat(name), list(cached)) for name, cached in self._sections.items()]
            self._round = chain.from_iterable(keys)
            addresses = list(islice(self._round, count))
        found: dict[str, dict[Any, Any]] = {}
        for name, key in addresses:
            if key in self._sections.get(name, ()):
                found.setdefault(name, {})[key] = self._sections[name][key]
        return found

    def is_intact(self, used: Roots) -> bool:
        """Return whether some cached values still equal their cells."""
        try:
            writer = self._writer({})
            doubtful = [
                (cell, value)
                for name, values in used.items()
                for key, value in values.items()
                if (cell := self._store[name][key]).startswith(HAS_LINKS)
                or writer.cell(value) != cell
            ]
            if not doubtful:
                return True
            # Bytes can differ without a change, as for a value of another version. So compare
            # with the bytes that a new copy gets.
            fresh = Reader(self._reader.source)
            copies = [fresh.read(cell) for cell, _ in doubtful]
            own = {number: self._reader.objects[number] for number in fresh.objects}
            values = [value for _, value in doubtful]
            return self._cells(values, own) == self._cells(copies, fresh.objects)
        except UnstorableError, RecursionError:  # a query has put such a value there
            return False

    def _writer(self, objects: Mapping[int, Any]) -> Writer:
        numbers = {id(each): number for number, each in objects.items()}
        forms = self._reader.source.forms.by_type
        return Writer(forms, numbers, self._store.next_number, NOTHING_LOADED)

    def _cells(self, values: list[Any], objects: Mapping[int, Any]) -> dict[object, bytes]:
        writer = self._writer(objects)
        cells: dict[object, bytes] = {(n,): writer.cell(each) for n, each in enumerate(values)}
        while writer.linked:
            linked = writer.linked.pop()
            cells[writer.numbers[id(linked)]] = writer.object_cell(linked)
        return cells
