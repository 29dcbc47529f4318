"""Decodes cells into new objects, and later encodes those objects again."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from threading import RLock
from typing import Any

from clusterconsensus.machine.cells.stored.sections import SEAL_BYTES
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES, OBJECTS, Store
from clusterconsensus.machine.cells.values.chunks import NOTHING_LOADED, Loaded
from clusterconsensus.machine.cells.values.forms import UnreadableError, UnstorableError
from clusterconsensus.machine.cells.values.reader import Reader, Source
from clusterconsensus.machine.cells.values.writer import Writer

type Roots = Mapping[str, Mapping[Any, Any]]
"""The values of some rows and attributes, by section and key."""

type Cells = dict[str, dict[Any, bytes]]
"""By section and key."""


@dataclass(slots=True)
class Encoded:
    """The cells of some roots, and of the shared objects that stay alive."""

    cells: Cells
    writer: Writer


def attribute_of(section: str, key: Any) -> str:
    """Return the name of the attribute to which a root belongs."""
    return str(key) if section == ATTRIBUTES else section


def by_attribute(roots: Roots) -> dict[str, Roots]:
    """Group some roots by the attribute to which they belong."""
    tables = {name: {name: rows} for name, rows in roots.items() if name != ATTRIBUTES}
    values = roots.get(ATTRIBUTES, {})
    return {**tables, **{name: {ATTRIBUTES: {name: values[name]}} for name in values}}


class Checkout:
    """The working objects of one transaction. Nothing else can reach them."""

    __slots__ = ("_lock", "_owner", "_store", "loaded", "reader", "refusal")

    def __init__(self, owner: str, store: Store, source: Source) -> None:
        self._owner = owner
        self._store = store
        self.reader = Reader(source)
        self.loaded: defaultdict[str, list[Any]] = defaultdict(list)
        """The keys, by section."""
        self.refusal: UnreadableError | None = None
        """Why the class could not load a cell whole. A method that catches this still fails."""
        self._lock = RLock()  # a method may use threads

    def load(self, section: str, key: Any) -> Any:
        """Return a new value for a row or an attribute.

        Raises:
            UnreadableError: the class cannot read the value, or would lose a part of it.
        """
        with self._lock:
            try:
                value = self.reader.read(self._store[section].cells[key][SEAL_BYTES:])
                if self.reader.loss:
                    raise UnreadableError(self.reader.loss)
            except UnreadableError as error:
                raise self.refuse(attribute_of(section, key), str(error)) from None
            self.loaded[section].append(key)
            return value

    def refuse(self, attribute: str, reason: str) -> UnreadableError:
        """Let the transaction fail, and return the error."""
        error = UnreadableError(f"this version cannot read {self._owner}.{attribute}: {reason}")
        self.refusal = self.refusal or error
        return error

    def pristine(self) -> tuple[Checkout, Roots]:
        """Load the same cells again, to show what they give if nothing changes them."""
        other = Checkout(self._owner, self._store, self.reader.source)
        return other, {
            section: {key: other.load(section, key) for key in dict.fromkeys(keys)}
            for section, keys in self.loaded.items()
        }

    def held_by_others(self) -> list[int]:
        """Return the loaded shared objects that a cell outside this checkout links.

        Each loaded cell has loaded all that it reaches. So any other object stays alive only if a
        working value still reaches it.
        """
        objects = self.reader.objects
        sections = (*self.loaded.items(), (OBJECTS, objects))
        inside = {(section, key) for section, keys in sections for key in keys}
        return [number for number in objects if not self._store.links.holders[number] <= inside]

    def encode(
        self, roots: Roots, kept: Collection[int] | None = None, *, reuses_constants: bool = True
    ) -> Encoded:
        """Encode some roots, some ``kept`` objects, and the shared objects that those reach.

        By default, the kept objects are those that others hold.

        Raises:
            UnstorableError: a value has no form. The message names its attribute.
        """
        reader = self.reader
        numbers = {id(each): number for number, each in reader.objects.items()}
        if kept is None:
            kept = self.held_by_others() if numbers else ()
        if reader.watched:
            reader.discard_changed_constants()
        source = reader.source
        loaded = (
            Loaded(source.cache, source.constants, reader.lanes)
            if reuses_constants
            else NOTHING_LOADED
        )
        next_number = self._store.next_number
        while True:
            writer = Writer(source.forms.by_type, numbers, next_number, loaded)
            cells = self._encode_once(writer, roots, kept)
            if not writer.is_void:
                return Encoded(cells, writer)
            next_number = writer.next_number

    def _encode_once(self, writer: Writer, roots: Roots, kept: Iterable[int]) -> Cells:
        cells: Cells = {}
        objects: dict[int, bytes] = {}
        key: Any = None
        try:
            for section, values in roots.items():
                encoded = cells[section] = {}
                for key, value in values.items():
                    encoded[key] = writer.cell(value)
                    if writer.linked:
                        _encode_linked(writer, objects)
            section = OBJECTS
            for key in kept:
                writer.keep(self.reader.objects[key])
                _encode_linked(writer, objects)
        except (UnstorableError, RecursionError) as error:
            if section == OBJECTS:
                holders = self._store.links.reaching([key])
                section, key = next(each for each in holders if each[0] != OBJECTS)
            name = attribute_of(section, key)
            raise UnstorableError(f"{self._owner}.{name} cannot be stored: {error}") from None
        if objects:
            cells[OBJECTS] = objects
        return cells


def _encode_linked(writer: Writer, objects: dict[int, bytes]) -> None:
    while writer.linked:
        value = writer.linked.pop()
        objects[writer.numbers[id(value)]] = writer.object_cell(value)
