"""The columns of a digest: which values are summed together, and under which key.

Two versions of a class must have equal sums under every key that both have. So each field of a
record has its own column. Where a sum depends on the set of fields nevertheless, its key contains a
checksum of the layouts involved, as in ``tree/Node.children/#5d1e40c2``. That applies to records
that are dict keys or set members, to recursive fields, to TypedDicts and to pydantic extras.
"""

import re
from collections import Counter
from dataclasses import dataclass
from functools import lru_cache
from operator import mul
from typing import Any

from clusterconsensus.codec.records import is_model
from clusterconsensus.machine.base import attributes_of
from clusterconsensus.machine.digests.encoding import class_name, record_layout
from clusterconsensus.machine.fields import record_fields, record_types_in, types_in
from clusterconsensus.util.checksum import small_crc32

MAX_DEPTH = 8
"""The number of nested records that get their own columns. It limits the keys if annotations do not
reveal a recursion."""

_CLASS_NAME = re.compile(r"(?<=/)[^/#][^/]*(?=\.[^/.]+(/|$))")


@dataclass(frozen=True)
class Source:
    """An attribute of a machine, or a field of a record class."""

    name: str
    label: str
    """Its part of the key."""
    layouts: frozenset[str] = frozenset()
    """The layouts on which its sum depends, whatever its values are."""
    is_recursive: bool = False
    is_exact: bool = True
    """Whether a snapshot restores the types of its scalars, and not only equal values."""


class Column:
    """The sum of the hashes of all values under one key."""

    __slots__ = ("_children", "_depth", "_is_layout_dependent", "_total", "is_flat", "layouts")

    def __init__(self, depth: int = 0, *, is_flat: bool = False) -> None:
        """Create an empty sum of hashes, for one attribute or one field of a record type.

        Columns form a tree that follows the fields of nested records. Each has its own digest, so
        that two versions of a class can compare the fields that both have.
        """
        self.is_flat = is_flat
        """Whether the fields of its records get no columns of their own."""
        self.layouts: set[str] = set()
        """The layouts (lists of fields) of the record types on which the sum depends."""
        self._depth = depth
        """The number of attributes and fields on the way to this column."""
        self._is_layout_dependent = False
        """Whether this is a separate column for contents whose sum may depend on a layout."""
        self._total: int | None = None
        """The sum of the squared hashes; None if no values were added."""
        self._children: dict[str, Column] = {}
        """The columns below this one, by their part of the key."""

    def add(self, hashes: list[int]) -> None:
        """Add hashes, in any order. Squares hide that a CRC is linear, which would cancel swaps."""
        self._total = sum(map(mul, hashes, hashes, strict=True), self._total or 0)

    def child(self, source: Source) -> Column:
        """Return the column of an attribute, or of a field of this column's records.

        ``source`` describes that attribute or field. Its column is created at the first use.
        """
        child = self._children.get(source.label)
        if child is None:
            # Recursive or deep fields get no columns below them, which limits the number of keys.
            is_flat = source.is_recursive or self._depth >= MAX_DEPTH
            child = Column(self._depth + 1, is_flat=is_flat)
            self._children[source.label] = child
        # Versions can compare the sum only if they agree on these types' fields.
        child.layouts |= source.layouts
        return child

    def layout_dependent_child(self) -> Column:
        """Return a separate column for the values whose hashes may differ between class versions.

        These are the contents of dicts and sets, and the fields of recursive or deeply nested
        records. Their hashes may depend on which fields a record type has (its *layout*). Summing
        them separately lets two versions still compare this column's own sum.
        """
        if self._is_layout_dependent:  # this column is such a child already
            return self
        # The child's label is empty, so ``collect`` adds its sum to this column's digest. Only if
        # the caller adds ``layouts`` to the child does it get a digest of its own.
        contents = self._children.get("")
        if contents is None:
            contents = Column(self._depth, is_flat=self.is_flat)
            self._children[""] = contents
            contents._is_layout_dependent = True
        return contents

    def collect(self, key: str, digests: dict[str, int]) -> None:
        """Add the sums of this column and its descendants to ``digests``, starting at ``key``."""
        # A sum may depend on the layouts of some record types. With a checksum of those in the key,
        # only versions that have the same fields compare it.
        if self.layouts:
            layout_checksum = small_crc32(" ".join(sorted(self.layouts)).encode())
            key += f"/#{layout_checksum:08x}"
        if self._total is not None:  # None if no value was added
            digests[key] = (digests.get(key, 0) + self._total) % 2**64
        for label, child in self._children.items():
            child.collect(key + label, digests)


def with_names_of(own: dict[str, int], other: dict[str, int]) -> dict[str, int]:
    """Return the digests ``other``, also under the keys that ``own`` has for renamed records.

    A key looks like ``orders/Order.item``. Two keys belong together if they are equal without their
    class names, and each side has only one such key.
    """

    def by_path(digests: dict[str, int]) -> dict[str, str]:
        """Map each key without its class names to the full key, unless that is ambiguous."""
        paths = {key: _CLASS_NAME.sub("", key) for key in digests}
        counts = Counter(paths.values())
        return {path: key for key, path in paths.items() if counts[path] == 1}

    own_keys = by_path(own)
    return other | {
        own_keys[path]: other[key] for path, key in by_path(other).items() if path in own_keys
    }


@lru_cache(maxsize=256)
def attribute_sources(kind: Any) -> tuple[Source, ...]:
    """Return the attributes of a machine class."""
    annotations = attributes_of(kind).annotations
    return tuple(Source(name, name, _typed_dicts(each)) for name, each in annotations.items())


@lru_cache(maxsize=1024)
def field_sources(kind: Any) -> tuple[Source, ...]:
    """Return a description of each field of a record class, for the digest of a state.

    Each field is hashed separately, under a key such as ``orders/Order.item``. Its ``label`` is its
    part of that key. Its ``layouts`` are the lists of fields that two versions of the class must
    share to compare that hash. A class without fields gets one nameless entry, to have a key too.
    """
    layout_text, names = record_layout(kind) or ("", ())  # the text is like ``Order(count,item)``
    annotations = {field.name: field.annotation for field in record_fields(kind) or ()}
    prefix = f"/{class_name(kind)}"
    sources = [
        Source(
            name,
            label=f"{prefix}.{name}",
            # The digest of a TypedDict is comparable only between versions with the same keys.
            layouts=_typed_dicts(annotations.get(name)),
            is_recursive=kind in types_in(annotations.get(name)),
        )
        for name in names
    ]
    if is_model(kind) and kind.model_config.get("extra") == "allow":
        # An extra of one version may be a field of another, so the sum of the extras is comparable
        # only between versions with the same fields.
        layouts = frozenset([layout_text])
        sources.append(Source("model_extra", f"{prefix}.model_extra", layouts, is_exact=False))
    return tuple(sources) or (Source(name="", label=prefix),)


def _typed_dicts(annotation: Any) -> frozenset[str]:
    """Return the sorted keys of each TypedDict in an annotation, as one text per TypedDict.

    A TypedDict is summed like any dict, so its digest is comparable only between versions with the
    same keys. The fields of other records are not searched, as they have their own digests.
    """
    key_lists = set()
    pending = [annotation]
    for current in pending:  # the list grows
        for kind in types_in(current, with_fields=False):
            if hasattr(kind, "__required_keys__"):  # a TypedDict
                key_lists.add(",".join(sorted(kind.__annotations__)))
                inner = [field.annotation for field in record_fields(kind) or ()]
                pending += [
                    each for each in inner or kind.__annotations__.values() if each not in pending
                ]
    return frozenset(key_lists)


@lru_cache(maxsize=1024)
def layouts_below(kind: Any) -> frozenset[str]:
    """Return the layouts of a record class, and of all record types that it can refer to."""
    classes = record_types_in(kind)
    layouts = {layout[0] for each in classes if (layout := record_layout(each))}
    return frozenset(layouts.union(*map(_typed_dicts, classes)))
