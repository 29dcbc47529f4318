"""Makes the cells of some values."""

from collections.abc import Collection, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Any

from clusterconsensus.machine.cells.stored.trees import CONSTANT, OBJECT, Tree, pack, pack_cell
from clusterconsensus.machine.cells.values.chunks import (
    LONG_LANE,
    MIN_CHUNK,
    Chunk,
    Loaded,
    count_leading,
    items_from,
    max_chunk,
    pieces,
    split_chunks,
)
from clusterconsensus.machine.cells.values.constants import name_of
from clusterconsensus.machine.cells.values.forms import (
    CHUNKS,
    LARGE_BYTES,
    SMALL,
    Form,
    Lane,
    Role,
)
from clusterconsensus.machine.cells.values.plain_writer import MAX_DEPTH, PlainWriter, too_deep

MAX_OBJECT_DEPTH = 32
"""A deeper object gets a cell of its own, so that a chain of any length needs no deep recursion."""

_SCALAR, _OBJECT = Role.SCALAR, Role.OBJECT


class Writer(PlainWriter):
    """One pass over some working values, which links shared objects and constants.

    An object is written in place when the writer first meets it. If it is met again, it gets a
    number, and the pass ``is_void``. The next pass then links it everywhere.

    Arguments:
        numbers: By id, the number of each shared object. The writer adds new ones.
        next_number: The first number that the store has not used.
    """

    __slots__ = (
        *("_constant_links", "_links", "_loaded", "_mutable_count", "_new_names", "constants"),
        *("is_void", "linked", "next_number", "nones", "numbers", "seen"),
    )

    def __init__(
        self,
        forms: Mapping[type, Form],
        numbers: dict[int, int],
        next_number: int,
        loaded: Loaded,
    ) -> None:
        self.forms = forms
        self._depth = 0
        self.numbers = numbers
        self.next_number = next_number
        self._loaded = loaded
        self.is_void = False
        self.seen: set[int] = set()
        """The ids of the objects so far."""
        self.linked: list[Any] = []
        """The shared objects among them, whose cells the caller must make."""
        self.constants: dict[bytes, bytes] = {}
        """The cells of the constants that this pass has encoded, by name."""
        self.nones: dict[str, str] = {}
        """For each field that holds None although it forbids that, the name of its class."""
        self._new_names: dict[int, tuple[bytes, object]] = {}
        self._mutable_count = 0
        """How often a value that can change was met. A constant must have no such part."""
        self._links: list[int] = []
        self._constant_links: list[bytes] = []

    # -- cells

    def cell(self, value: Any) -> bytes:
        """Return the cell of a row or an attribute."""
        tree = value if type(value) in SMALL else self.tree(value)
        return self._cell(tree) if self._links or self._constant_links else pack(tree)

    def object_cell(self, value: Any) -> bytes:
        """Return the cell that stores a shared object."""
        return self._cell(self.forms[type(value)].flatten(value, self))

    def _cell(self, tree: Tree) -> bytes:
        cell = pack_cell(tree, self._links, self._constant_links)
        self._links.clear()
        self._constant_links.clear()
        return cell

    def keep(self, value: Any) -> None:
        """Add a shared object to ``linked``, although no cell of this pass may link it."""
        if id(value) not in self.seen:
            self.seen.add(id(value))
            self.linked.append(value)

    # -- trees

    def tree(self, value: Any) -> Tree:
        """Return the tree of a value, or raise ``UnstorableError``."""
        if type(value) in SMALL:
            return value
        form = self.forms[type(value)]
        if form.role is _SCALAR:
            return form.flatten(value, self)
        if form.role is not _OBJECT:
            return self._value_tree(value, form)
        self._mutable_count += 1
        identity = id(value)
        if identity in self.seen or identity in self.numbers or self._depth >= MAX_OBJECT_DEPTH:
            return self._link(value)
        self.seen.add(identity)
        self._depth += 1
        tree = form.flatten(value, self)
        self._depth -= 1
        return tree

    def _link(self, value: Any) -> Tree:
        identity = id(value)
        if identity not in self.numbers:
            self.is_void |= identity in self.seen
            self.numbers[identity] = self.next_number
            self.next_number += 1
        self.keep(value)
        self._links.append(self.numbers[identity])
        return [OBJECT, self.numbers[identity]]

    def note_mutable(self, value: object) -> None:
        """Note that a value can change."""
        self._mutable_count += 1

    def note_none(self, owner: str, field: str) -> None:
        """Note a None in a field that forbids it."""
        self.nones[field] = owner

    # -- constants

    def _value_tree(self, value: Any, form: Form) -> Tree:
        """Return the tree of a value without an identity, or a link if it is a constant."""
        identity = id(value)
        if identity in self._loaded.cache.names:
            return self._link_constant(self._loaded.cache.names[identity])
        if identity in self._new_names:
            return self._link_constant(self._new_names[identity][0])
        if self._depth >= MAX_DEPTH:
            raise too_deep()
        mutable_count = self._mutable_count
        link_count = len(self._constant_links)
        self._depth += 1
        tree = form.flatten(value, self)
        self._depth -= 1
        # A chunked lane has a short tree, but each holder would have to list all its links.
        is_large = len(self._constant_links) > link_count + 1 or len(pack(tree)) >= LARGE_BYTES
        if self._mutable_count != mutable_count or not is_large:
            return tree
        name = self._store(tree, self._take_links(link_count))
        self._new_names[identity] = name, value
        return self._link_constant(name)

    def text(self, value: str | bytes) -> Tree:
        """Return a text or a byte string, or a link if it is long."""
        if len(value) < LARGE_BYTES:
            return value
        name = self._loaded.cache.names.get(id(value))
        if name is None:
            if id(value) not in self._new_names:
                self._new_names[id(value)] = self._store(value, []), value
            name = self._new_names[id(value)][0]
        return self._link_constant(name)

    def _take_links(self, count: int) -> list[bytes]:
        """Remove the links after the first ones from the present cell, for a constant within it."""
        links = self._constant_links[count:]
        del self._constant_links[count:]
        return links

    def _store(self, tree: Tree, links: list[bytes]) -> bytes:
        """Make a constant of a tree that has some links, and return its name."""
        height = _height_of(tree) + (max(links)[0] if links else 0)
        if self._depth + height > MAX_DEPTH:
            raise too_deep()
        cell = pack_cell(tree, (), links)
        name = name_of(cell, height)
        self.constants[name] = cell
        return name

    def _link_constant(self, name: bytes) -> Tree:
        if self._depth + name[0] > MAX_DEPTH:
            raise too_deep()
        self._constant_links.append(name)
        return [CONSTANT, name]

    # -- large containers

    def lane(self, items: Collection[Any], container: object, position: int = 0) -> Lane:
        """Return a lane of a container. A long one reuses the chunks that are unchanged."""
        if len(items) < LONG_LANE:
            return self.trees(items)
        chunks = self._loaded.chunks(container, position, items)
        leading = chunks[: count_leading(chunks[:-1], items)]  # the last one may have to grow
        offset = leading[-1][0] + len(leading[-1][2]) if leading else 0
        listed = items_from(items, offset)
        kept, others = split_chunks(chunks[len(leading) :], listed, offset)
        if kept and _can_grow(kept[-1], len(listed) - kept[-1][0]):
            others.append(kept.pop())
        known = self._loaded.trees_in(others)
        encode = partial(self._segments, known=known, is_scattered=len(others) > 2)
        segments: list[Any] = [name for _, name, _ in leading]
        done = 0
        for start, name, own in kept:
            if start > done:
                segments += encode(listed[done:start])
            segments.append(name)
            done = start + len(own)
        return self._lane_of(segments + encode(listed[done:]))

    def members(self, container: Any) -> Lane:
        """Return the lane of a set: its unchanged chunks, and then the other members."""
        if len(container) < LONG_LANE:
            return super().members(container)
        chunks = self._loaded.chunks(container, 0, container)
        present = set(map(id, container if chunks else ()))
        kept = [each for each in chunks if present.issuperset(map(id, each[2]))]
        if kept and _can_grow(kept[-1], len(container) - sum(len(own) for *_, own in kept[:-1])):
            kept.pop()
        others = container.difference(*[own for *_, own in kept])
        if len(others) + sum(len(own) for *_, own in kept) != len(container):
            kept, others = [], container  # they are the chunks of a list that repeats an item
        return self._lane_of([*[name for _, name, _ in kept], *self._segments(others, None)])

    def _segments(
        self, items: Collection[Any], known: dict[int, Tree] | None, *, is_scattered: bool = False
    ) -> list[Any]:
        """Encode a run of items. It becomes chunks if it is long enough, and nothing can change.

        ``known`` has the trees of some items by id. It is None for the members of a set.
        """
        mutable_count = self._mutable_count
        link_count = len(self._constant_links)
        if known:
            trees = [known.get(id(each)) or self.tree(each) for each in items]
        else:
            trees = super().members(items) if known is None else self.trees(items)
        if self._mutable_count != mutable_count or len(trees) < MIN_CHUNK:
            return [trees] if trees else []
        links = set(self._take_links(link_count))
        runs = pieces(trees, is_scattered=is_scattered)
        return [self._store({CHUNKS: [run]}, _links_in(run, links)) for run in runs]

    def _lane_of(self, segments: list[Any]) -> Lane:
        names = [each for each in segments if type(each) is bytes]
        if not names:
            return segments[0]
        if self._depth + max(names)[0] > MAX_DEPTH:
            raise too_deep()
        self._constant_links += names
        return {CHUNKS: segments}


def _can_grow(last: Chunk, size: int) -> bool:
    """Return whether the last chunk should take in the new items after it, to have some size."""
    return len(last[2]) + MIN_CHUNK <= size <= max_chunk(last[2][0])


def _lists_in(trees: list[Tree]) -> Iterator[list[Tree]]:
    """Yield the items of all lists and dicts in some trees, one level at a time."""
    while trees:
        yield trees
        kinds = set(map(type, trees))
        lists = [each for each in trees if type(each) is list] if list in kinds else []
        if dict in kinds:
            lists += [[*each.values()] for each in trees if type(each) is dict]
        trees = list(chain.from_iterable(lists))


def _height_of(tree: Tree) -> int:
    """Return the number of levels in a tree. A container has two: its tree and its lane."""
    return sum(1 for _ in _lists_in([tree])) - 1


def _links_in(trees: list[Tree], links: set[bytes]) -> list[bytes]:
    """Return those of some constants that occur in some trees."""
    items = chain.from_iterable(_lists_in(trees)) if links else ()
    return [each for each in items if type(each) is bytes and each in links]
