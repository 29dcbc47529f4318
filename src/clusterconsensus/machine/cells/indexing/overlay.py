"""Lets an index follow the rows of a running call, so that each lookup is exact."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from clusterconsensus.machine.cells.stored.sections import stored_key
from clusterconsensus.machine.indexes.definition import BROKEN, LEFT_OUT
from clusterconsensus.machine.indexes.entries import Entries
from clusterconsensus.machine.indexes.equal_keys import is_ambiguous

_UNEQUAL = sentinel("_UNEQUAL")

type Filing = tuple[Any, bytes]
"""A table key, and the entry of its row."""


@dataclass(slots=True, eq=False)
class Draft:
    """A table as a call has it: the stored keys, and what the call has done to them."""

    stored: Mapping[Any, Any]
    """Only its keys matter. It does not change during the call."""
    rows: dict[Any, Any] = field(default_factory=dict)
    """The *working rows*, which the call has loaded or assigned."""
    gone: set[Any] = field(default_factory=set)
    """The stored keys that were deleted."""
    added: dict[Any, None] = field(default_factory=dict)
    """The keys that follow the remaining stored ones. Some may be among ``gone``."""
    touched: list[Any] = field(default_factory=list)
    """Each key whose row was loaded, assigned or deleted."""


class Overlay:
    """The changes that a call has made to the entries of one index, in place.

    Arguments:
        stored_entry: Returns the entry that a stored row had before the call.
        rows_can_change: Whether a row's entry can change without an assignment.
    """

    def __init__(
        self,
        entries: Entries,
        draft: Draft,
        stored_entry: Callable[[Any], bytes],
        *,
        rows_can_change: bool,
    ) -> None:
        self.entries = entries
        self.earlier_forms = entries.forms
        self._draft = draft
        self._stored_entry = stored_entry
        self._key = entries.definition.key if rows_can_change else None
        self._touched_count = 0
        self._earlier: dict[Any, Filing] = {}
        self._filed: dict[Any, Filing] = {}
        self._watched: dict[Any, Any] = {}
        """The working rows that may change."""
        self._values: dict[Any, Any] = {}
        """The value of the key function for each of those, when it was last filed."""
        self.is_exact = True
        """False if the index is in an unknown state, and must be built again."""

    def refresh(self) -> None:
        """Give each working row its present entry."""
        keys = dict.fromkeys(self._draft.touched[self._touched_count :])
        keys.update(dict.fromkeys(self._altered()))
        for key in keys:
            self._file(key, self._filing(key))
            self._watch(key)
        self._touched_count = len(self._draft.touched)

    def _altered(self) -> list[Any]:
        """Return the keys of the watched rows whose entries may be outdated."""
        if not (self._watched and self._key):
            return []
        try:
            values = list(map(self._key, self._watched.values()))
            if values == list(self._values.values()):
                return []
            pairs = zip(self._values.items(), values, strict=True)
            return [key for (key, earlier), value in pairs if earlier != value]
        except Exception:  # the key function fails for some row
            return list(self._watched)

    def _watch(self, key: Any) -> None:
        rows = self._draft.rows
        if self._key is None or key not in rows:
            self._watched.pop(key, None)
            self._values.pop(key, None)
            return
        value = _UNEQUAL if self._filed[key][1] == BROKEN else self._key(rows[key])
        self._watched[key] = rows[key]
        self._values[key] = _UNEQUAL if is_ambiguous(value) else value

    def _filing(self, key: Any) -> Filing:
        draft = self._draft
        if key not in self._earlier:
            own = stored_key(draft.stored, key)
            earlier = own, self._stored_entry(own) if key in draft.stored else LEFT_OUT
            self._earlier[key] = self._filed[key] = earlier
        if key not in draft.rows:
            return (key, LEFT_OUT) if key in draft.gone else self._earlier[key]
        own = stored_key(draft.added, key) if key in draft.added else self._earlier[key][0]
        return own, self.entries.definition.entry_of(own, draft.rows[key])

    def _file(self, key: Any, new: Filing) -> None:
        old = self._filed[key]
        if old[1] != new[1] or old[0] is not new[0]:
            is_exact, self.is_exact = self.is_exact, False  # in case of a ``MemoryError``
            is_exact &= self.entries.remove(old[1], old[0])
            self.entries.add(new[1], new[0])
            self._filed[key] = new
            self.is_exact = is_exact

    def moved(self) -> dict[Any, bytes]:
        """Return the entries that differ from those before the call, by table key."""
        return {own: entry for own, entry in self._filed.values() if entry != self._earlier[own][1]}

    def take_back(self) -> None:
        """Give the index its entries from before the call."""
        for key, earlier in self._earlier.items():
            self._file(key, earlier)
