"""The content of one index. It depends only on the rows of its table, and not on their history."""

from collections import Counter
from collections.abc import Iterator, Sequence
from copy import copy
from itertools import compress, pairwise
from operator import itemgetter
from typing import Any

from clusterconsensus.machine.indexes.blocks import Blocks, Part, Prepare
from clusterconsensus.machine.indexes.definition import (
    BROKEN,
    NO_ENTRIES,
    Definition,
    index_key_in,
)
from clusterconsensus.machine.indexes.forms import MARK_BYTES, NO_FORMS, forms_of, has_none
from clusterconsensus.machine.indexes.ordering import ABOVE_ALL, encode, encode_column
from clusterconsensus.machine.indexes.sorting import Run, merged

_mark_in = itemgetter(slice(-MARK_BYTES, None))


class Entries:
    """The entries of an index in their order. It is built by ``load``, and then ``finish``."""

    __slots__ = (
        "_marks",
        "_prepare",
        "_runs",
        "blocks",
        "definition",
        "duplicates",
        "forms",
        "omitted",
    )

    def __init__(self, definition: Definition, prepare: Prepare = tuple) -> None:
        self.definition = definition
        self._prepare = prepare
        self.blocks = Blocks((), prepare)
        self.forms = NO_FORMS
        self.omitted = 0
        """The number of rows whose key cannot be computed."""
        self.duplicates = 0
        """In a unique index, the number of rows that repeat the key of an earlier one."""
        self._marks: dict[bytes, int] = {}
        self._runs: list[Run] = []

    def copy(self) -> Entries:
        """Return a finished index that changes independently."""
        made = copy(self)
        made.blocks = self.blocks.copy()
        made._marks = self._marks.copy()
        return made

    def load(self, entries: list[bytes], keys: Sequence[Any]) -> None:
        """Take in some rows of the table."""
        if not NO_ENTRIES.isdisjoint(entries):
            self.omitted += entries.count(BROKEN)
            exists = [entry not in NO_ENTRIES for entry in entries]
            entries, keys = [*compress(entries, exists)], [*compress(keys, exists)]
        self._marks = dict(Counter(self._marks) + Counter(map(_mark_in, entries)))
        self._runs.append(Run(entries, keys))

    def finish(self) -> None:
        """Put the loaded rows in order."""
        parts = merged(self._runs)
        counted = self._counting_duplicates(parts) if self.definition.unique else parts
        self.blocks = Blocks(counted, self._prepare)
        self.forms = forms_of(frozenset(self._marks))
        self._runs = []

    def _counting_duplicates(self, parts: Iterator[Part]) -> Iterator[Part]:
        last = b""
        for entries, keys in parts:
            index_keys = [last, *map(index_key_in, entries, encode_column(keys), strict=False)]
            repeats = [one == other for one, other in pairwise(index_keys)]
            self.duplicates += sum(not has_none(entry) for entry in compress(entries, repeats))
            last = index_keys[-1]
            yield entries, keys

    def add(self, entry: bytes, key: Any) -> None:
        """Add a row with the result of its ``entry_of``."""
        if entry in NO_ENTRIES:
            self.omitted += entry == BROKEN
            return
        self.blocks.add(entry, key)
        if self.definition.unique:
            self.duplicates += self.is_duplicate(entry, key)
        mark = entry[-MARK_BYTES:]
        count = self._marks[mark] = self._marks.get(mark, 0) + 1
        if count == 1:
            self.forms = forms_of(frozenset(self._marks))

    def remove(self, entry: bytes, key: Any) -> bool:
        """Remove a row, and return whether it had this entry."""
        if entry in NO_ENTRIES:
            self.omitted -= entry == BROKEN
            return True
        if self.duplicates:
            self.duplicates -= self.is_duplicate(entry, key)
        if not self.blocks.remove(entry):
            return False
        mark = entry[-MARK_BYTES:]
        count = self._marks[mark] = self._marks[mark] - 1
        if not count:
            del self._marks[mark]
            self.forms = forms_of(frozenset(self._marks))
        return True

    def is_duplicate(self, entry: bytes, key: Any) -> bool:
        """Return whether another row has the key of an entry. A key with None equals no other."""
        first = index_key_in(entry, encode(key))
        _, keys = self.blocks.take(first, first + ABOVE_ALL, 2)
        return len(keys) == 2 and not has_none(entry)
