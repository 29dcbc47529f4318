"""The views that stand in for a table: one that a call can change, and one that only reads."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from itertools import chain, filterfalse, islice, tee
from typing import Any, NoReturn, Protocol

from clusterconsensus.machine.cells.indexing.overlay import Draft
from clusterconsensus.machine.table_views import CounterView, Order, TableView

_ABSENT = sentinel("_ABSENT")


class StoredRows(Protocol):
    """The rows of a table, as they were before the session."""

    @property
    def keys(self) -> Mapping[Any, Any]:
        """A mapping of which only the keys matter."""

    @property
    def load(self) -> Callable[[Any], Any]:
        """The function that returns the row of one of those keys."""

    def begin_scan(self) -> None:
        """Prepare an iteration, or raise if the class cannot read all keys."""


class Caller(Protocol):
    """The interface of a call for its views."""

    is_open: bool
    savepoints: list[Any]
    undo_steps: list[tuple[Any, ...]] | None
    """While a savepoint is active, the functions that undo changes, each with its arguments."""

    def protect(self, value: Any) -> None:
        """Let the active savepoints note a value that a method is about to get."""


def kept_too_long(name: str) -> TypeError:
    """Return the error for an attribute that is used after the end of its session."""
    return TypeError(f"{name} was kept beyond the end of its call: use self.{name} in each call")


def empty_like(table: dict[Any, Any]) -> dict[Any, Any]:
    """Return an empty dict with the type and the factory of another."""
    return defaultdict(table.default_factory) if type(table) is defaultdict else type(table)()


class _View(TableView):
    __slots__ = ("_empty", "_rows")

    _empty: dict[Any, Any]
    """An empty dict of the table's type."""
    _rows: StoredRows

    def keys(self) -> Any:
        """Return the keys."""
        self.scan(dict.keys, iter)  # ``dict(view)`` would replace a later ``TypeError``
        return super().keys()

    def copy(self) -> dict[Any, Any]:
        """Return the content as a dict of the table's own type."""
        made = self._empty.copy()
        made.update(self.scan(dict.items, iter))
        return made


def _with_rows(part: Any, keys: Iterator[Any], row_of: Callable[[Any], Any]) -> Iterator[Any]:
    if part is dict.items:
        keys, again = tee(keys)
        return zip(keys, map(row_of, again), strict=True)
    return keys if part is dict.keys else map(row_of, keys)


class WorkingTable(_View):
    """A call's view. It loads the rows that the call uses, and notes all changes in a draft."""

    __slots__ = (
        *("_caller", "_first_draft", "_fronts", "_key_changes", "_order_saved_for"),
        *("deletions", "draft"),
    )

    def __init__(self, name: str, caller: Caller, rows: StoredRows, empty: dict[Any, Any]) -> None:
        self._name = name
        self._caller = caller
        self._rows = rows
        self._empty = empty
        self.draft = self._first_draft = Draft(rows.keys)
        """``clear`` begins another draft, which has no stored keys."""
        self.deletions: list[None] = []
        """It grows with each deletion, and with each undo of a change of the keys."""
        self._key_changes = 0
        self._fronts: dict[Order, Iterator[Any]] = {}
        """For each direction, an iterator that has passed the deleted keys at that end."""
        self._order_saved_for: tuple[object, Draft] | None = None
        """The latest savepoint that got a copy of a draft's added keys, and that draft."""

    @property
    def is_cleared(self) -> bool:
        """Whether all stored rows are gone through ``clear``."""
        return self.draft is not self._first_draft

    def _open_draft(self) -> Draft:
        if not self._caller.is_open:
            raise kept_too_long(self._name)
        return self.draft

    def __len__(self) -> int:
        draft = self._open_draft()
        return len(draft.stored) - len(draft.gone) + len(draft.added)

    def __contains__(self, key: object) -> bool:
        draft = self._open_draft()
        return key in draft.rows or (key in draft.stored and key not in draft.gone)

    def __getitem__(self, key: Any) -> Any:
        caller = self._caller
        draft = self.draft
        if not caller.is_open:
            raise kept_too_long(self._name)
        row = draft.rows.get(key, _ABSENT)
        if row is _ABSENT:
            if key not in draft.stored or key in draft.gone:
                row = self[key] = self._empty.copy()[key]  # raises, or calls the factory
                return row
            # Another thread of the method may load it meanwhile.
            row = draft.rows.setdefault(key, self._rows.load(key))
            draft.touched.append(key)
        if caller.undo_steps is not None:
            caller.protect(row)
        return row

    def __setitem__(self, key: Any, row: Any) -> None:
        is_new = not self.__contains__(key)
        draft = self.draft
        if (steps := self._caller.undo_steps) is not None:
            steps.append((self._restore_row, key, draft.rows.get(key, _ABSENT)))
            if is_new:
                steps.append((self._restore_keys, self._key_changes, self._drop_added, key))
        if is_new:
            draft.added[key] = None
            self._key_changes += 1
        draft.rows[key] = row
        draft.touched.append(key)

    def __delitem__(self, key: Any) -> None:
        if not self.__contains__(key):
            raise KeyError(key)
        draft = self.draft
        if (steps := self._caller.undo_steps) is not None:
            steps.append((self._restore_row, key, draft.rows.get(key, _ABSENT)))
            undo: tuple[Any, ...]
            if key not in draft.added:
                undo = (draft.gone.remove, key)
            elif self._order_saved_for == (self._caller.savepoints[-1], draft):
                undo = (self._drop_added, key)  # an earlier step restores all added keys
            else:  # it must return to its position
                self._order_saved_for = self._caller.savepoints[-1], draft
                undo = (setattr, draft, "added", draft.added.copy())
            steps.append((self._restore_keys, self._key_changes, *undo))
        if draft.added.pop(key, _ABSENT) is _ABSENT:
            draft.gone.add(key)
        draft.rows.pop(key, None)
        draft.touched.append(key)
        self.deletions.append(None)
        self._key_changes += 1

    def clear(self) -> None:
        """Remove all items."""
        size = len(self)
        if (steps := self._caller.undo_steps) is not None:
            steps.append(
                (self._restore_keys, self._key_changes, setattr, self, "draft", self.draft)
            )
        self.draft = Draft({})
        self._fronts.clear()
        self.deletions.append(None)
        self._key_changes += size

    def _restore_row(self, key: Any, row: Any) -> None:
        if row is _ABSENT:
            self.draft.rows.pop(key, None)
        else:
            self.draft.rows[key] = row
        self.draft.touched.append(key)

    def _drop_added(self, key: Any) -> None:
        self.draft.added.pop(key, None)

    def _restore_keys(self, key_changes: int, undo: Callable[..., object], *arguments: Any) -> None:
        undo(*arguments)
        self._key_changes = key_changes
        self._fronts.clear()
        self.deletions.append(None)

    # -- iteration, which goes on correctly after the undo of an inner call

    def scan(self, part: Any, order: Order) -> Iterator[Any]:
        """Iterate over ``dict.keys``, ``dict.values`` or ``dict.items``."""
        if self._open_draft().stored:
            self._rows.begin_scan()
        both = (self._stored_keys(order), self._added_keys(order))
        keys = self._while_unchanged(chain.from_iterable(order(both)), self._key_changes)
        return _with_rows(part, keys, self.__getitem__)

    def _stored_keys(self, order: Order) -> Iterator[Any]:
        """Iterate over the stored keys that remain. Deleted ones at the front are passed once."""
        draft = self.draft
        if not draft.gone:
            return order(draft.stored)
        front, ahead = tee(self._fronts.get(order) or order(draft.stored))
        while next(ahead, _ABSENT) in draft.gone:
            next(front)
        self._fronts[order], keys = tee(front)
        return filterfalse(draft.gone.__contains__, keys)

    def _added_keys(self, order: Order) -> Iterator[Any]:
        count = 0
        while True:
            deletion_count = len(self.deletions)
            for key in islice(order(self.draft.added), count, None):
                count += 1
                yield key
                if len(self.deletions) != deletion_count:  # the dict may have moved its keys
                    break
            else:
                return

    def _while_unchanged(self, keys: Iterator[Any], key_changes: int) -> Iterator[Any]:
        if self._key_changes == key_changes:
            for key in keys:
                yield key
                if self._key_changes != key_changes:
                    break
            else:
                return
        raise RuntimeError("dictionary changed size during iteration")


class ReadTable(_View):
    """A view that refuses all changes, by calling a function with its name."""

    __slots__ = ("_refuse_change",)

    def __init__(
        self, name: str, rows: StoredRows, empty: dict[Any, Any], refuse: Callable[[str], NoReturn]
    ) -> None:
        self._name = name
        self._rows = rows
        self._empty = empty
        self._refuse_change = refuse

    def __len__(self) -> int:
        return len(self._rows.keys)

    def __contains__(self, key: object) -> bool:
        return key in self._rows.keys

    def __getitem__(self, key: Any) -> Any:
        try:
            return self._rows.load(key)
        except KeyError:
            if getattr(self._empty, "default_factory", None):
                self._refuse_change(self._name)
            raise

    def __setitem__(self, key: Any, row: Any) -> None:
        self._refuse_change(self._name)

    def __delitem__(self, key: Any) -> None:
        self._refuse_change(self._name)

    def scan(self, part: Any, order: Order) -> Iterator[Any]:
        """Iterate over ``dict.keys``, ``dict.values`` or ``dict.items``."""
        self._rows.begin_scan()
        return _with_rows(part, order(self._rows.keys), self._rows.load)


class _WorkingCounter(CounterView, WorkingTable):
    __slots__ = ()


class _ReadCounter(CounterView, ReadTable):
    __slots__ = ()


WORKING_TABLES = frozenset({WorkingTable, _WorkingCounter})
READ_TABLES = frozenset({ReadTable, _ReadCounter})


def working_table(
    name: str, caller: Caller, rows: StoredRows, empty: dict[Any, Any]
) -> WorkingTable:
    """Return a call's view of a table whose type is that of ``empty``."""
    return (_WorkingCounter if type(empty) is Counter else WorkingTable)(name, caller, rows, empty)


def read_table(
    name: str, rows: StoredRows, empty: dict[Any, Any], refuse: Callable[[str], NoReturn]
) -> ReadTable:
    """Return a read-only view of a table whose type is that of ``empty``."""
    return (_ReadCounter if type(empty) is Counter else ReadTable)(name, rows, empty, refuse)
