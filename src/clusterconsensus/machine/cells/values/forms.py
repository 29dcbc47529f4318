"""A *form* converts the values of one type to trees, and back."""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from types import NoneType
from typing import Any, Protocol

from clusterconsensus.machine.cells.stored.trees import Tree

LARGE_BYTES = 1024
"""An immutable value of this size is stored once, as a constant."""

SMALL = frozenset({NoneType, bool, int, float})
"""The values of these types are their own trees. So is a short text."""

type Lane = Any
"""The items of a sequence or set, or the keys or values of a mapping: a list of trees. A long lane
is ``{CHUNKS: segments}`` instead, where each segment is such a list, or the name of a *chunk*,
which is a constant with some of the items."""
CHUNKS = ""


class UnstorableError(TypeError):
    """A value has no form. The caller adds the name of the attribute."""


class UnreadableError(TypeError):
    """This version of the class cannot read a stored value, or would lose a part of it."""


@contextmanager
def storing(owner: str, attribute: str) -> Iterator[None]:
    """Add the name of an attribute to an ``UnstorableError``."""
    try:
        yield
    except UnstorableError as error:
        raise UnstorableError(f"{owner}.{attribute} cannot be stored: {error}") from None


class Role(Enum):
    """How a writer treats the values of a form."""

    SCALAR = auto()
    """It has no parts that could be shared."""
    VALUE = auto()
    """It cannot change itself, so two holders may get separate copies."""
    OBJECT = auto()
    """It has an identity, which all its holders must keep sharing."""


class Cells(Protocol):
    """The cells of one section."""

    def __getitem__(self, key: Any, /) -> bytes: ...


class Writing(Protocol):
    """The interface of a writer for the forms."""

    def tree(self, value: Any) -> Tree:
        """Return the tree of a part."""

    def trees(self, values: Collection[Any]) -> list[Tree]:
        """Return the trees of some parts."""

    def lane(self, items: Collection[Any], container: object, position: int = 0) -> Lane:
        """Return a container's first or second lane."""

    def members(self, container: set[Any] | frozenset[Any]) -> Lane:
        """Return the lane of a set, which does not depend on its order."""

    def text(self, value: str | bytes) -> Tree:
        """Return the tree of a text or a byte string of any length."""

    def plain_tree(self, value: Any) -> Tree:
        """Return a tree without links, for a part that has no identity in the state."""

    def note_mutable(self, value: object) -> None:
        """Note that a value without an identity can change, so that no constant may hold it."""

    def note_none(self, owner: str, field: str) -> None:
        """Note a None in a field that forbids it."""


class Reading(Protocol):
    """The interface of a reader for the forms."""

    builders: Mapping[int, Callable[..., Any]]
    is_converted: bool
    """Whether a value had another version's form, so that it gets other bytes when written."""
    loss: str
    """Why a value lacks a part of its stored data, or ""."""

    def value(self, tree: Tree) -> Any:
        """Return the value of a tree."""

    def values(self, trees: list[Tree]) -> list[Any]:
        """Return the values of some trees."""

    def lane(self, lane: Lane) -> list[Any]:
        """Return the items of a lane, in a new list."""

    def keys(self, lane: Lane) -> list[Any]:
        """Like ``lane``, for items that will be hashed."""

    def pairs(self, keys: Lane, values: Lane) -> tuple[Any, int]:
        """Return the items of a mapping, as an argument for ``dict``, and their number."""

    def remember(self, container: object, *lanes: Lane) -> None:
        """Note the lanes from which a container was made, if one of them is long."""

    def watch(self, attributes: dict[str, Any], caches: frozenset[str]) -> None:
        """Note the dict of a frozen record that can gain attributes, of which some are caches."""

    def factory(self, tree: Tree) -> Callable[[], Any]:
        """Return a function that makes a new value of a tree without links at each call."""


@dataclass(frozen=True, slots=True)
class Form:
    """The conversions of one type."""

    role: Role
    flatten: Callable[[Any, Writing], Tree]
    build: Callable[..., Any]
    """Takes a tree and a reader. With an ``allocate``, it also takes an object to fill."""
    allocate: Callable[[Tree], Any] | None = None
    """Makes an empty object for a tree, which can be linked before it is filled, as in a cycle."""
    empty: Callable[[Any], object] | None = None
    """Empties such an object, so that it can be filled again."""
