"""Keeps the keys of an index comparable: all have as many parts, and each part has one form.

``None`` may stand for any part. Each entry ends with a *mark*, which identifies the forms of its
key. So the forms that an index holds follow from its entries, and not from its history.
"""

from collections.abc import Iterator
from functools import lru_cache

from clusterconsensus.machine.indexes.ordering import NONE_FORM, TUPLE_FORM, Form, form_of
from clusterconsensus.util.checksum import crc32

MARK_BYTES = 4

type Path = tuple[int, ...]
"""The position of a part, and of further parts within it."""

_parts_by_mark: dict[bytes, tuple[Form, ...]] = {}


@lru_cache(maxsize=1024)
def mark_of(parts: tuple[Form, ...], table_key: Form) -> bytes:
    """Return the mark of an entry. Its first byte is below ``ABOVE_ALL``.

    It also separates table keys that differ only in their classes, such as records of a union.
    """
    mark = (crc32(ascii((parts, table_key)).encode()) >> 1).to_bytes(MARK_BYTES)
    _parts_by_mark[mark] = parts
    return mark


def has_none(entry: bytes) -> bool:
    """Return whether a part of an entry's key is None."""
    return NONE_FORM in _parts_by_mark[entry[-MARK_BYTES:]]


def _names_in(
    parts: tuple[Form, ...], outer: Path = (), first: int = 0
) -> Iterator[tuple[Path, str]]:
    for position, form in enumerate(parts, first):
        path = (*outer, position)
        if isinstance(form, tuple):
            yield path, form[0]
            yield from _names_in(form[1], path)
        elif form != NONE_FORM:
            yield path, form


def _place(path: Path) -> str:
    return "key" + "".join(f"[{position}]" for position in path)


class Forms:
    """The forms of all keys of an index. Rows from before ``since_version`` may have several."""

    def __init__(self, marks: frozenset[bytes]) -> None:
        keys = [_parts_by_mark[mark] for mark in marks]
        self._sizes = set(map(len, keys))
        self._names: dict[Path, set[str]] = {}
        for parts in keys:
            for path, name in _names_in(parts):
                self._names.setdefault(path, set()).add(name)
        self._misfits = lru_cache(maxsize=64)(self._misfit)

    def conflict(self, earlier: Forms | None = None) -> str:
        """Return why the keys cannot be compared, unless they had that fault earlier, or ""."""
        earlier = earlier or NO_FORMS
        if len(self._sizes) > 1 and self._sizes - earlier._sizes:
            return (
                f"its keys have {' and '.join(map(str, sorted(self._sizes)))} parts. Give all as "
                "many, or return (value,) to order tuples of any length. To find a row by each of "
                "its tags, keep the tags in a table of their own"
            )
        for path, names in sorted(self._names.items()):
            if len(names) > 1 and names - earlier._names.get(path, set()):
                return (
                    f"{self._describe(path)} is {' in one row, and '.join(sorted(names))} in "
                    "another. Convert them to one type"
                )
        return ""

    def _describe(self, path: Path) -> str:
        return _place(path[1:] if self._sizes == {1} else path)

    def key_parts(
        self, values: tuple[object, ...], first: int, *, is_bound: bool
    ) -> tuple[object, ...]:
        """Return the parts of a key that some arguments give, from one position on.

        One argument is one part. If that part is not a tuple, a single tuple gives several parts.

        Raises:
            TypeError: no key could be compared with them.
        """
        misfit = self._misfits(tuple(map(form_of, values)), first, is_bound)
        if len(values) == 1 and isinstance(whole := values[0], tuple) and whole:
            is_part = TUPLE_FORM in self._names.get((first,), ())
            if misfit or not is_part:
                other = self._misfits(tuple(map(form_of, whole)), first, is_bound)
                if not other:
                    return whole
                misfit = other if misfit and not is_part else misfit
        if misfit:
            raise TypeError(misfit)
        return values

    def _misfit(self, parts: tuple[Form, ...], first: int, is_bound: bool) -> str:
        if not self._sizes:  # the index is empty
            return ""
        if first + len(parts) > (size := max(self._sizes)):
            return f"a key has {size} part(s), not {first + len(parts)}"
        if self._sizes == {1} and parts == (NONE_FORM,):
            return "rows with the key None are left out"
        if is_bound and len(self._sizes) > 1:
            return self.conflict()
        for path, name in _names_in(parts, first=first):
            names = self._names.get(path, {name})
            if name not in names or (is_bound and len(names) > 1):
                return f"{self._describe(path)} is {' or '.join(sorted(names))}, not " + (
                    f"always {name}" if name in names else name
                )
        return ""


forms_of = lru_cache(maxsize=1024)(Forms)

NO_FORMS = forms_of(frozenset())
