"""An index as its class declares it, and the entries that it gives to rows.

An entry consists of the parts of the key, ``END``, the table key, which decides ties, and the mark
of their forms.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import compress, repeat
from operator import call, is_not
from typing import Any

from clusterconsensus.machine.indexes.forms import MARK_BYTES, mark_of
from clusterconsensus.machine.indexes.ordering import (
    END,
    NAN,
    ORDERS,
    Form,
    encode_column,
    form_of,
)

NO_ROW = sentinel("NO_ROW")

LEFT_OUT = b""
"""Stands for the entry of a row that does not exist, or whose key is None."""
BROKEN = b"\x00"
"""Stands for the entry of a row whose key cannot be computed. No lookup finds that row."""
NO_ENTRIES = frozenset((LEFT_OUT, BROKEN))


class Definition:
    """An index as its class declares it."""

    name: str
    table: str
    key: Callable[[Any], Any] | None
    """None for the table's own keys."""
    unique: bool
    since_version: int
    until_version: int | None

    def is_in_force(self, version: int) -> bool:
        """Return whether the index can make a call of a version fail."""
        return self.since_version <= version < (self.until_version or version + 1)

    def entry_of(self, key: Any, row: Any) -> bytes:
        """Return the entry of a row, ``LEFT_OUT`` or ``BROKEN``."""
        try:
            return LEFT_OUT if row is NO_ROW else self._compute(key, row)
        except MemoryError, RecursionError:  # another member might not have them
            raise
        except Exception:
            return BROKEN

    def _compute(self, key: Any, row: Any) -> bytes:
        value = key if self.key is None else self.key(row)
        if value is None:
            return LEFT_OUT
        values = (*value, key) if isinstance(value, tuple) else (value, key)
        encoders, mark = _layout_of(*map(type, values))
        *parts, tie = map(call, encoders, values, strict=False)
        if tie == NAN:
            raise TypeError("NaN cannot be a table key, because it does not equal itself")
        mark = mark or mark_of(tuple(map(form_of, values[:-1])), form_of(key))
        return b"".join((*parts, END, b"" if self.key is None else tie, mark))

    def entries_of(
        self, keys: Sequence[Any], rows: Sequence[Any], ties: Sequence[bytes]
    ) -> list[bytes]:
        """Return ``entry_of`` for each of some rows, several times as fast if they are alike.

        ``ties`` is the result of ``ties_of`` for their keys.
        """
        with suppress(Exception):  # they have several forms, or some have no entry
            # ``map`` would take a StopIteration from the key function for the end of the rows.
            values = keys if self.key is None else [self.key(row) for row in rows]
            has_key = list(map(is_not, values, repeat(None)))
            if ties and all(has_key):
                return self._uniform_entries(keys, values, ties)
            if not any(has_key):
                return [LEFT_OUT] * len(keys)
            if ties:
                columns = (list(compress(each, has_key)) for each in (keys, values, ties))
                found = iter(self._uniform_entries(*columns))
                return [next(found) if each else LEFT_OUT for each in has_key]
        return list(map(self.entry_of, keys, rows, strict=True))

    def _uniform_entries(
        self, keys: Sequence[Any], values: Sequence[Any], ties: Sequence[bytes]
    ) -> list[bytes]:
        (is_compound,) = {issubclass(kind, tuple) for kind in set(map(type, values))}
        columns = [*zip(*values, strict=True)] if is_compound else [values]
        mark = mark_of(tuple(map(_only_form, columns)), _only_form(keys))
        pieces = (
            *map(encode_column, columns),
            repeat(END),
            repeat(b"") if self.key is None else ties,
        )
        return list(map(b"".join, zip(*pieces, repeat(mark, len(keys)), strict=False)))

    def error_for(self, key: Any, row: Any) -> TypeError:
        """Return the error for a row that is ``BROKEN``."""
        text = f"the index {self.name} failed for {self.table}[{key!r:.80}]"
        try:
            self._compute(key, row)
        except Exception as cause:  # a variable for the result would form a cycle with the row
            return _caused_by(cause, TypeError(f"{text}: {type(cause).__name__}: {cause}"))
        return TypeError(text)


def _caused_by(cause: Exception, error: TypeError) -> TypeError:
    error.__cause__ = cause
    return error


def index_key_in(entry: bytes, tie: bytes) -> bytes:
    """Return an entry up to its encoded table key, ``tie``."""
    return entry[: -len(tie) - MARK_BYTES]


def ties_of(keys: Sequence[object]) -> Sequence[bytes]:
    """Encode some table keys, or return nothing if one of them cannot decide a tie."""
    try:
        ties = list(encode_column(keys))
    except TypeError:
        return ()
    return () if NAN in ties else ties


@lru_cache(maxsize=1024)
def _layout_of(*kinds: type) -> tuple[list[Callable[[Any], bytes]], bytes]:
    """Return the encoders for the parts of a key and a table key, and a constant mark, if any."""
    orders = [ORDERS[kind] for kind in kinds]
    forms = [each.form for each in orders if isinstance(each.form, str)]
    mark = mark_of(tuple(forms[:-1]), forms[-1]) if len(forms) == len(kinds) else b""
    return [each.encode for each in orders], mark


def _only_form(values: Sequence[object]) -> Form:
    """Return the form of some values, or raise ``ValueError`` if they have several."""
    (form,) = {ORDERS[kind].form for kind in set(map(type, values))}
    if isinstance(form, str):
        return form
    (found,) = set(map(form, values))
    return found
