"""Makes trees without links."""

from collections.abc import Collection, Mapping
from typing import Any

from clusterconsensus.machine.cells.stored.trees import Tree, pack
from clusterconsensus.machine.cells.values.forms import (
    LARGE_BYTES,
    SMALL,
    Form,
    Lane,
    Role,
    UnstorableError,
)

MAX_DEPTH = 120
"""The limit for values without an identity, such as tuples, which cannot get their own cell."""

_BULK_ITEMS = 16
"""From this many items on, it is quicker to test their types all at once."""


def too_deep() -> UnstorableError:
    """Return the error for a value beyond ``MAX_DEPTH``."""
    return UnstorableError(
        f"tuples or similar values are nested beyond the limit of {MAX_DEPTH} levels, of which a "
        "large tuple takes two: use a list, or a record class that refers to itself"
    )


class PlainWriter:
    """Makes trees without links, as for a key or a default. It copies a shared part."""

    __slots__ = ("_depth", "forms", "is_mutable")

    def __init__(self, forms: Mapping[type, Form]) -> None:
        self.forms = forms
        self.is_mutable = False
        """Whether a value so far has a part that can change, or that has an identity."""
        self._depth = 0

    def tree(self, value: Any) -> Tree:
        """Return the tree of a value, or raise ``UnstorableError``."""
        if type(value) in SMALL:
            return value
        form = self.forms[type(value)]
        self.is_mutable |= form.role is Role.OBJECT
        if self._depth >= MAX_DEPTH:
            raise too_deep()
        self._depth += 1
        tree = form.flatten(value, self)
        self._depth -= 1
        return tree

    def trees(self, values: Collection[Any]) -> list[Tree]:
        """Return the trees of some values."""
        if len(values) >= _BULK_ITEMS and _are_trees(values):
            return list(values)
        tree = self.tree
        return [
            each
            if type(each) in SMALL or (type(each) is str and len(each) < LARGE_BYTES)
            else tree(each)
            for each in values
        ]

    def lane(self, items: Collection[Any], container: object, position: int = 0) -> Lane:
        """Return a lane of a container."""
        return self.trees(items)

    def members(self, container: Collection[Any]) -> Lane:
        """Return the members of a set, sorted, so that equal sets have equal bytes."""
        trees = self.trees(container)
        is_sortable = set(map(type, trees)) in ({str}, {int})
        return sorted(trees) if is_sortable else sorted(trees, key=pack)

    def text(self, value: str | bytes) -> Tree:
        """Return the tree of a text or a byte string."""
        return value

    def plain_tree(self, value: Any) -> Tree:
        """Return a tree without links."""
        plain = PlainWriter(self.forms)
        plain._depth = self._depth
        return plain.tree(value)

    def note_mutable(self, value: object) -> None:
        """Note that a value can change."""
        self.is_mutable = True

    def note_none(self, owner: str, field: str) -> None:
        """Ignore a None in a field that forbids it."""


def _are_trees(values: Collection[Any]) -> bool:
    kinds = set(map(type, values))
    return kinds <= SMALL or (kinds == {str} and max(map(len, values)) < LARGE_BYTES)
