"""The annotations of a class as data. **The catalog stores these types, so they must not change.**

A *place* is one annotation: that of an attribute, of a field, or of a container's items. It allows
some *options*, as a union does. Places are numbered, so that a record class can refer to itself.
"""

from typing import Literal

from msgspec import Struct

ANY = 0
"""The place that allows every value."""

ITEM, KEY, VALUE = "item", "key", "value"
"""The parts of a container. Those of a tuple with a fixed length are named by their positions."""

TYPED_DICT = "TypedDict"


class Option(Struct, array_like=True):
    """One type that a place allows."""

    name: str
    """That of a built-in type, or ``TYPED_DICT``; "" for a class of the layout."""
    number: int = -1
    """That of the class in ``Layout.classes``."""
    parts: dict[str, int] = {}
    """The place of each field or type argument."""
    literals: list[str] = []
    """If it allows only some values, the ``repr`` of each."""
    required_keys: list[str] = []


class ClassLayout(Struct, array_like=True):
    """A class that the annotations name, and that is not built in."""

    name: str
    family: Literal["record", "tuple", "enum", "text", "other"]
    """A class can continue only one of its own family."""
    codes: dict[str, str] = {}
    """For each field or member, what it keeps if it is renamed: its key, position or value."""
    label: str = ""
    """Its discriminator in a union: a Struct's tag, or a model's ``Literal``."""
    has_mask: bool = False
    has_identity: bool = False
    room: list[str] = []
    """Where an instance can keep data apart from its fields: its other slots, dict and extras."""
    is_flag: bool = False

    @property
    def fields(self) -> list[str]:
        """The names of the parts in the tree of an instance."""
        return [] if self.family == "enum" else list(self.codes)


class Layout(Struct, array_like=True):
    """All that the meaning of stored data depends on, except the defaults."""

    version: int
    retired: list[str]
    attributes: dict[str, int]
    """The place of each attribute."""
    places: list[list[Option]]
    classes: list[ClassLayout]
