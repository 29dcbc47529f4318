"""Makes new objects from cells. **With a cell, a reader loads all that the cell reaches.**"""

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from clusterconsensus.machine.cells.stored.trees import (
    CONSTANT,
    FIRST_CLASS_TAG,
    HOLDER,
    OBJECT,
    ROWS,
    Tree,
    pack,
    unpack,
)
from clusterconsensus.machine.cells.values.constants import Constant, Constants, Lanes, Watch
from clusterconsensus.machine.cells.values.forms import (
    CHUNKS,
    Cells,
    Form,
    Lane,
    Role,
    UnreadableError,
)
from clusterconsensus.machine.cells.values.plain_writer import PlainWriter
from clusterconsensus.machine.cells.values.templates import MIN_RUNS, Run, Template, joined


@dataclass(frozen=True, slots=True)
class Forms:
    """The forms of one version of a class."""

    by_type: Mapping[type, Form]
    by_tag: Mapping[int, Form]
    builders: Mapping[int, Callable[..., Any]]
    """The ``build`` of each of those, and ``LINK_BUILDERS``."""


@dataclass(frozen=True, slots=True)
class Source:
    """Where a reader finds the cells that others link."""

    forms: Forms
    objects: Cells
    constants: Cells
    cache: Constants


class Reader:
    """Decodes cells, and each shared object once. Its attributes are described in ``Reading``."""

    __slots__ = (
        *("_failures", "_has_skipped_keys", "_link_count", "_skips_keys", "_watch"),
        *("builders", "is_converted", "lanes", "loss", "objects", "source", "watched"),
    )

    def __init__(self, source: Source) -> None:
        self.source = source
        self.builders = source.forms.builders
        self.is_converted = False
        self.loss = ""
        self.objects: dict[int, Any] = {}
        """The shared objects so far, by number."""
        self.lanes: Lanes = {}
        self.watched: dict[bytes, Constant] = {}
        """The constants so far that have a watch."""
        self._watch: Watch | None = None
        """That of the constant which this reader decodes, if any."""
        self._failures: dict[int, str] = {}
        """Why each of some other objects cannot be read."""
        self._skips_keys = self._has_skipped_keys = False
        self._link_count = 0

    def read(self, cell: bytes) -> Any:
        """Return a new value for a cell, or raise ``UnreadableError``."""
        tree = unpack(cell)
        return self.builders[tree[0]](tree, self) if type(tree) is list else tree

    def value(self, tree: Tree) -> Any:
        """Return the value of a tree."""
        return self.builders[tree[0]](tree, self) if type(tree) is list else tree

    def values(self, trees: list[Tree]) -> list[Any]:
        """Return the values of some trees."""
        builders = self.builders
        return [builders[each[0]](each, self) if type(each) is list else each for each in trees]

    def factory(self, tree: Tree) -> Callable[[], Any]:
        """Return a function that makes a new value of a tree without links at each call."""
        self.value(tree)  # shows whether this class can read it
        cell, source = pack(tree), self.source
        return lambda: Reader(source).read(cell)

    # -- large containers and constants

    def lane(self, lane: Lane) -> list[Any]:
        """Return the items of a lane, in a new list."""
        if type(lane) is list:
            builders = self.builders
            return [builders[each[0]](each, self) if type(each) is list else each for each in lane]
        return joined(self._runs(lane))

    def _runs(self, lane: Lane) -> list[Run]:
        values = self.values
        constant = self.constant
        return [values(each) if type(each) is list else constant(each) for each in lane[CHUNKS]]

    def pairs(self, keys: Lane, values: Lane) -> tuple[Any, int]:
        """Return the items of a mapping, as an argument for ``dict``, and their number."""
        has_chunks = type(keys) is type(values) is dict and len(keys[CHUNKS]) >= MIN_RUNS
        if not has_chunks or type(first := keys[CHUNKS][0]) is list or self._skips_keys:
            listed = self.keys(keys)
            return zip(listed, self.lane(values), strict=False), len(listed)
        key_runs = self._runs(keys)
        value_runs = self._runs(values)
        cache = self.source.cache
        template = cache.templates.get(first) or Template()
        if first in cache:
            cache.templates[first] = template
        return template.items_of(key_runs, value_runs), sum(map(len, key_runs))

    def remember(self, container: object, *lanes: Lane) -> None:
        """Note the lanes from which a container was made, so that a writer can reuse chunks."""
        for position, lane in enumerate(lanes):
            if type(lane) is dict:
                self.lanes[id(container), position] = container, lane[CHUNKS]

    def constant(self, name: bytes) -> Any:
        """Return the value of a constant, or the items of a chunk."""
        found = self.source.cache.get(name) or self._load_constant(name)
        if found.watch:
            found = self.watched.get(name) or self._begin_watch(name, found)
        found.is_used = True
        if found.is_converted or found.loss:
            self.is_converted = True
            self.loss = found.loss or self.loss
        return found.value

    def _begin_watch(self, name: bytes, found: Constant) -> Constant:
        """Return a constant without the attributes that an earlier call has given it."""
        if found.watch and found.watch.has_grown():
            self.source.cache.discard([name])
            found = self._load_constant(name)
        self.watched |= found.watched | {name: found}
        if self._watch and found.watch:
            self._watch.add(found.watch.dicts, found.watch.caches)
        return found

    def watch(self, attributes: dict[str, Any], caches: frozenset[str]) -> None:
        """Note the dict of a frozen record that can gain attributes, of which some are caches."""
        if self._watch:
            self._watch.add([attributes], [caches])

    def discard_changed_constants(self) -> None:
        """Let a writer encode the constants again whose records have gained data."""
        self.source.cache.discard(
            [
                name
                for name, each in self.watched.items()
                if each.watch and each.watch.has_new_data()
            ]
        )

    def forget_constants(self) -> None:
        """Drop the notes that only a writer needs, so that a reader in long use does not grow."""
        self.lanes.clear()
        self.watched.clear()
        self.source.cache.sweep()

    def _load_constant(self, name: bytes) -> Constant:
        source = self.source
        cell = source.constants[name]
        tree = unpack(cell)
        if type(tree) is list and tree[0] == HOLDER:
            tree = tree[-1]
        inner = Reader(source)
        watch = inner._watch = Watch()
        value = tuple(inner.values(tree[CHUNKS][0])) if type(tree) is dict else inner.value(tree)
        notes = inner.is_converted, inner.loss, watch if watch.dicts else None, inner.watched
        found = Constant(value, len(cell), inner.lanes, *notes)
        probe = PlainWriter(source.forms.by_type)
        if found.is_converted:  # its classes may no longer be frozen
            probe.tree(value)
        if probe.is_mutable:
            found.watch = None  # each holder gets its own copy
        else:
            source.cache.add(name, found)
        return found

    # -- shared objects

    def holder(self, tree: Tree) -> Any:
        """Return the value of a cell with links."""
        if tree[1]:
            self._load_objects(tree[1])
        return self.value(tree[-1])

    def linked(self, tree: Tree) -> Any:
        """Return the shared object of a link."""
        if tree[1] not in self.objects:
            raise UnreadableError(self._failures[tree[1]])
        self._link_count += 1
        return self.objects[tree[1]]

    def keys(self, lane: Lane) -> list[Any]:
        """Return the items of a lane that will be hashed, unless they may be unfinished."""
        link_count = self._link_count
        items = self.lane(lane)
        if self._skips_keys and self._link_count != link_count:
            self._has_skipped_keys = True
            return []
        return items

    def refill(self, numbers: Iterable[int]) -> None:
        """Give some loaded objects the present content of their cells, in place."""
        self._load_objects(list(numbers), are_loaded=True)

    def _load_objects(self, numbers: list[int], *, are_loaded: bool = False) -> None:
        """Allocate all objects that some reach, and then fill them, the parts before their holders.

        In a cycle, a holder must be filled before its part is. A set could not hash that part. So
        the sets and keys that link an object are left out at first, and the containers are filled
        again. The same holds if the objects ``are_loaded``, since they are emptied first. In both
        cases a holder may already have an unreadable part, so any failure fails them all.
        """
        trees, has_cycle = self._allocate(numbers, set(numbers) if are_loaded else set())
        try:
            self._skips_keys, self._has_skipped_keys = has_cycle or are_loaded, False
            self._fill(trees, trees if are_loaded else (), may_fail=not self._skips_keys)
            self._skips_keys = False
            if self._has_skipped_keys:  # a record keeps its fields meanwhile, for its hash
                containers = {number for number in trees if trees[number][0] < FIRST_CLASS_TAG}
                self._fill(trees, containers, may_fail=False)
        except BaseException:
            self._skips_keys = False
            for number in trees:
                self.objects.pop(number, None)
            raise

    def _allocate(self, numbers: list[int], stale: set[int]) -> tuple[dict[int, Tree], bool]:
        """Return the trees of the new and stale objects in order, and whether one is in a cycle."""
        finished: dict[int, Tree] = {}
        started: dict[int, Tree] = {}
        has_cycle = False
        pending = [(number, False) for number in numbers]
        while pending:
            number, is_finished = pending.pop()
            if is_finished:
                finished[number] = started.pop(number)
            elif number in started:
                has_cycle = True
            elif number not in finished and (number not in self.objects or number in stale):
                tree = unpack(self.source.objects[number])
                links, tree = (tree[1], tree[-1]) if tree[0] == HOLDER else ((), tree)
                started[number] = tree
                pending.append((number, True))
                pending += [(each, False) for each in links]
        for number, tree in finished.items():
            if number not in self.objects and (
                allocate := self.source.forms.by_tag[tree[0]].allocate
            ):
                self.objects[number] = allocate(tree)
            elif number not in self.objects:
                self._failures[number] = "a shared object has a class that this version lacks"
        return finished, has_cycle

    def _fill(self, trees: dict[int, Tree], stale: Container[int], *, may_fail: bool) -> None:
        """Fill some objects. Each ``stale`` one is emptied first.

        With ``may_fail``, an unreadable one fails only its holders, as a retired field may hold it.
        """
        for number, tree in trees.items():
            form = self.source.forms.by_tag[tree[0]]
            self.is_converted |= form.role is not Role.OBJECT  # its class has become frozen
            made = self.objects.get(number)
            try:
                if form.empty and number in stale:
                    form.empty(made)
                form.build(tree, self, made)
            except UnreadableError as error:
                if not may_fail:
                    raise
                self.objects.pop(number, None)
                self._failures[number] = str(error)


LINK_BUILDERS: dict[int, Callable[..., Any]] = {
    HOLDER: lambda tree, reader: reader.holder(tree),
    OBJECT: lambda tree, reader: reader.linked(tree),
    CONSTANT: lambda tree, reader: reader.constant(tree[1]),
    ROWS: lambda tree, reader: reader.value(tree[1]),
}
