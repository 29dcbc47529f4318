"""The metadata that a snapshot stores beside the attributes of a ``Machine``."""

from collections.abc import Iterable
from itertools import islice
from typing import Any

import msgspec

from clusterconsensus.codec.deep_decode import end_of_leaf, parse_header
from clusterconsensus.codec.kinds import ITERABLES
from clusterconsensus.machine.atomic.declaration import Declaration
from clusterconsensus.machine.codes import CodeTable, Declared, declared_in
from clusterconsensus.machine.defaults.tables import Table
from clusterconsensus.machine.fields import Fields, Records, fields_in, records_in, types_in
from clusterconsensus.machine.snapshots.corrections import Correction, restored_enums

METADATA_KEY = "(metadata)"
CLASS_KEY = "(class)"
"""The key of the metadata that belongs to no attribute."""
METHODS_KEY = "(methods)"
ATOMIC_KEY = "(atomic)"
"""The key of the metadata that only an atomic class writes."""
ROWS_KEY = "(rows)"
"""The key of the metadata that lists the classes of the linked records."""
MISMATCHED_KEY = "(mismatched)"
"""The key of the first item of a snapshot, if values contradict their annotations. It names those
attributes, separated by spaces."""

_START_BYTES = 64 * 1024
"""More than the names of all attributes take."""


class Metadata(msgspec.Struct, omit_defaults=True):
    """The metadata that a snapshot stores with an attribute."""

    fields: Fields | None = None
    repairs: list[bytes] = []
    """Encoded lists of corrections, under the name that snapshots store."""
    removed: bool = False
    """Whether the class that wrote the snapshot no longer had the attribute."""
    records: Records = {}
    """The defaults of its records. Under ``CLASS_KEY``, the computed defaults of added fields."""
    is_initial: bool = False
    """Whether the attribute held the initial value of the class that wrote the snapshot."""
    defaults: Table = {}
    """Under ``CLASS_KEY``, the defaults of the class with which a member wrote the snapshot."""
    codes: list[CodeTable] = []
    """The attribute's enums and similar types."""
    method_codes: dict[str, list[CodeTable]] = {}
    """Under ``METHODS_KEY``, those of each method."""
    atomic: Declaration = Declaration()
    """Under ``ATOMIC_KEY``, the declaration of the class that wrote the snapshot."""
    mismatches: dict[str, int] = {}
    """The number of values that contradict the annotation, by the name of their decoded type."""
    converts_iterables: bool = False
    """Whether the items of its ``Iterable`` types get their annotated type, as from level 11 on."""
    has_links: bool = False
    """Whether the attribute may hold links to rows."""
    linked_classes: list[str] = []
    """Under ``ROWS_KEY``, the names of the classes that have rows, by their number."""
    rows: list[Rows] = []
    """For a removed attribute, the rows of the snapshot from which its links stem."""


class Rows(msgspec.Struct, array_like=True):
    """The linked records of one class."""

    class_name: str
    data: memoryview
    """The encoded list of the records."""
    metadata: Metadata


def rows_key(class_name: str) -> str:
    """Return the name of the hidden attribute that lists the linked records of a class."""
    return f"({class_name} records)"


def mismatched_in(chunks: Iterable[bytes]) -> list[str]:
    """Return the names under ``MISMATCHED_KEY``, given the chunks of a snapshot."""
    start = b"".join(chunk[:_START_BYTES] for chunk in islice(chunks, 3))
    key = msgspec.msgpack.encode(MISMATCHED_KEY)
    if not (found := parse_header(start, 0)) or not start.startswith(key, found[2]):
        return []
    offset = found[2] + len(key)
    return msgspec.msgpack.decode(start[offset : end_of_leaf(start, offset)], type=str).split()


class Schema:
    """The description of an attribute's annotation, which versions of a class compare."""

    def __init__(self, annotation: Any) -> None:
        self.annotation = annotation
        self.fields = fields_in(annotation)
        """The encoded defaults of its records' fields, by field name alone."""
        self.records = records_in(annotation, full_defaults=True)
        """The encoded defaults by record type and then by field name. Unlike ``fields``, this also
        covers defaults such as a path or ``lambda: [1]``."""
        self.codes = declared_in(annotation)
        """Its enums and similar types."""
        self.has_iterables = any(
            isinstance(each, type) and each in ITERABLES for each in types_in(annotation)
        )

    def codes_with(self, corrections: Iterable[Correction]) -> list[Declared]:
        """Return ``codes``, and those of the enums that a value holds under ``Any``."""
        held = declared_in(*restored_enums(corrections))
        return self.codes + [each for each in held if each not in self.codes]
