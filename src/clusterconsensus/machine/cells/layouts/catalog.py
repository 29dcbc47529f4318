"""The layouts of all classes that have been master. **Stored data has these types.**

The versions of one record class, or of one enum, form a *lineage*. Each field of a lineage has an
*id*, which survives a renaming. A *shape* is a list of such fields, and has a tag, with which the
tree of each instance begins. So every tree says how to read it, wherever a call moves it.

In effect, a stored record has a value for every field of its lineage: either in its tree, or as a
*fill* of its shape. A fill never changes.
"""

import msgspec
from msgspec import Struct

from clusterconsensus.machine.cells.layouts.layout import Layout
from clusterconsensus.machine.cells.stored.trees import FIRST_CLASS_TAG

ERASED_KEY = "erased"
"""In the catalog's section: present if the latest layout has erased all that it retires."""
CATALOG_KEY = "layouts"
"""The key of the catalog's cell in its section."""


class TreeShape(Struct, array_like=True):
    """The parts of the trees with one tag."""

    lineage: int
    fields: list[str]
    """Their ids."""
    has_mask: bool
    has_identity: bool
    fills: dict[str, bytes] = {}
    """By id, the encoded values of fields that only other shapes have."""
    reuses: list[tuple[str, int]] = []
    """For an enum, each value that has passed to another member, and in which shape it did."""


class LoggedLayout(Struct, array_like=True):
    """A layout, and the tag of each of its classes."""

    layout: Layout
    tags: list[int]


class Catalog(Struct, array_like=True):
    """All that the members must agree on to read each other's cells. It only grows."""

    layouts: list[LoggedLayout] = []
    latest: int = -1
    """The number of the layout whose class was master last."""
    shapes: list[TreeShape] = []
    defaults: dict[int, dict[str, bytes]] = {}
    """For each lineage, the latest constant default of each field, encoded."""

    def shape(self, tag: int) -> TreeShape:
        """Return the shape with a tag."""
        return self.shapes[tag - FIRST_CLASS_TAG]

    def add_shape(self, shape: TreeShape) -> int:
        """Add a shape, and return its tag."""
        self.shapes.append(shape)
        return FIRST_CLASS_TAG + len(self.shapes) - 1

    def newest_first(self) -> list[LoggedLayout]:
        """Return the latest layout, and then the others from the last that was added."""
        others = [each for number, each in enumerate(self.layouts) if number != self.latest]
        return [*self.layouts[self.latest :][:1], *reversed(others)]


_decode = msgspec.msgpack.Decoder(Catalog).decode
encode_catalog = msgspec.msgpack.Encoder().encode


def decode_catalog(cell: bytes | None) -> Catalog:
    """Return a new catalog for a cell. Before the first call, there is none."""
    return _decode(cell) if cell else Catalog()
