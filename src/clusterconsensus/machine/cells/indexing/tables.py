"""The indexes of one table."""

from collections.abc import Iterable, Sequence
from itertools import batched
from typing import Any

from clusterconsensus.machine.indexes.definition import Definition, ties_of
from clusterconsensus.machine.indexes.entries import Entries
from clusterconsensus.machine.indexes.sorting import SORTED_AT_ONCE


class TableIndex(dict[str, Entries]):
    """The entries of each index, by its name.

    Arguments:
        items: The keys and rows of the table.
        keeps_entries: Whether to fill ``filed``, for rows that may change in place.
    """

    def __init__(
        self,
        definitions: Sequence[Definition],
        items: Iterable[tuple[Any, Any]],
        *,
        keeps_entries: bool = False,
    ) -> None:
        super().__init__({each.name: Entries(each) for each in definitions})
        self.filed: dict[str, dict[Any, bytes]] = {name: {} for name in self}
        """For each index, the entry of each row."""
        self.unreadable: dict[Any, str] = {}
        """Why some rows are missing, by key. This version of the class cannot read them."""
        for some in batched(items, SORTED_AT_ONCE, strict=False):
            keys, rows = zip(*some, strict=True)
            ties = ties_of(keys)
            for name, entries in self.items():
                found = entries.definition.entries_of(keys, rows, ties)
                entries.load(found, keys)
                if keeps_entries:
                    self.filed[name].update(zip(keys, found, strict=True))
        for entries in self.values():
            entries.finish()

    def copy(self) -> TableIndex:
        """Return indexes that change independently. They have nothing ``filed``."""
        made = TableIndex([each.definition for each in self.values()], ())
        made.update((name, entries.copy()) for name, entries in self.items())
        made.unreadable = self.unreadable.copy()
        return made
