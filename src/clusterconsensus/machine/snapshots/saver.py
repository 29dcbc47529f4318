"""Encodes the attributes of a snapshot with their linked records, and collects their metadata."""

from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Any

from clusterconsensus.codec.models import decode_as, encode
from clusterconsensus.machine.codes import tables_of
from clusterconsensus.machine.readings.earlier_state import StoppedState
from clusterconsensus.machine.snapshots.clock_checks import ObservedDecoder
from clusterconsensus.machine.snapshots.corrections import Form
from clusterconsensus.machine.snapshots.encoder import Encoder
from clusterconsensus.machine.snapshots.links import (
    LinkedClasses,
    Links,
    decode_plain,
    schema_of_rows,
)
from clusterconsensus.machine.snapshots.loader import decode_at_level_10
from clusterconsensus.machine.snapshots.metadata import Metadata, Schema, rows_key
from clusterconsensus.machine.snapshots.mismatches import REJECTIONS, TolerantDecoder

type Decode = Callable[[bytes, Any], Any]


class Saver:
    """One attempt to encode the attributes of a machine. Its generators yield after each step.

    Arguments:
        owner: The name of the machine's class.
        linked: The classes whose shared and deep records become rows.
        with_codes: Whether the metadata lists the values of enums.
    """

    def __init__(
        self,
        owner: str,
        state: StoppedState,
        form: Form,
        linked: LinkedClasses,
        *,
        with_codes: bool,
    ) -> None:
        self.encoder = Encoder(form, state)
        self.links = Links(linked, state)
        self.metadata: dict[str, Metadata] = {}
        """That of each attribute so far, including the hidden ones."""
        self._owner = owner
        self._values = dict(state.values)
        self._form = form
        self._with_codes = with_codes

    def search(self) -> Iterator[None]:
        """Find the records that become rows. This precedes all other steps."""
        for name in self.links.linked.attributes:
            yield from self.links.search(self._values[name])

    def add_attribute(
        self, name: str, schema: Schema, observed: ObservedDecoder
    ) -> Generator[None, None, list[bytes]]:
        """Append an attribute's name and value, and return the chunks of the value."""
        # The encoder verifies the value by decoding it, which runs the validators of its records.
        # This decoder warns if a validator reads the clock. Observing them is slow, so it observes
        # only the first chunk, and only if the value may hold records.
        observed.observes_next_chunk = bool(schema.fields and self._values[name])
        has_links = bool(self.links.rows) and name in self.links.linked.attributes
        first_chunk = len(self.encoder.chunks) + 1
        yield from self._add(name, schema, observed, has_links=has_links)
        return self.encoder.chunks[first_chunk:]

    def add_rows(self) -> Iterator[None]:
        """Append a hidden attribute for each class of linked records."""
        for cls, rows in self.links.rows.items():
            name = rows_key(cls.__name__)
            self._values[name] = rows
            yield from self._add(name, schema_of_rows(cls), decode_as, has_links=True)

    def add_references(self) -> Iterator[None]:
        """Add the corrections for other shared objects, which decoding would copy."""
        for name, metadata in self.metadata.items():
            self._select(metadata)
            yield from self._naming(name, self.encoder.add_references(self._values[name]))

    def mismatched(self) -> list[str]:
        """Return the attributes with mismatches, and those that may link to rows which have any."""
        classes = {
            cls.__name__
            for cls in self.links.rows
            if self.metadata[rows_key(cls.__name__)].mismatches
        }
        return [
            name
            for name, each in self.metadata.items()
            if name.isidentifier() and (each.mismatches or classes & each.records.keys())
        ]

    def _add(self, name: str, schema: Schema, decode: Decode, *, has_links: bool) -> Iterator[None]:
        metadata = Metadata(schema.fields or None, records=schema.records, has_links=has_links)
        self.metadata[name] = metadata
        self._select(metadata)
        encoder = self.encoder
        tolerant = TolerantDecoder(None if self._form.has_mismatches else {})
        if has_links:
            encoder.decode = partial(_decode_linked, self.links, tolerant)
        elif self._form.has_mismatches:
            encoder.decode = partial(_decode_tolerantly, decode, tolerant)
        elif schema.has_iterables and not self._form.has_all_kinds:
            encoder.decode = decode_at_level_10
        else:
            encoder.decode = decode
        metadata.converts_iterables = schema.has_iterables and self._form.has_all_kinds
        encoder.enum_corrections.clear()
        encoder.chunks.append(encode(name))
        yield from self._naming(name, encoder.add(self._values[name], schema.annotation))
        if self._with_codes:
            metadata.codes = tables_of(schema.codes_with(encoder.enum_corrections.values()))
        if tolerant.counts:
            metadata.mismatches = dict(tolerant.counts)

    def _select(self, metadata: Metadata) -> None:
        """Make the encoder work on the attribute that has this metadata."""
        self.encoder.corrections = metadata.repairs  # the encoder appends to this list
        self.encoder.links = self.links if metadata.has_links else None

    def _naming(self, name: str, steps: Iterator[None]) -> Iterator[None]:
        """Run the steps for an attribute, and put its name before their error."""
        try:
            yield from steps
        except TypeError as error:
            raise TypeError(f"{self._owner}.{name} {error}") from None
        except RecursionError:
            raise TypeError(
                f"{self._owner}.{name} cannot be saved, because its values refer to each other in "
                "a cycle, or are nested too deeply. Let a record hold the other one's key instead"
            ) from None


def _decode_linked(links: Links, tolerant: TolerantDecoder, data: bytes, annotation: Any) -> Any:
    plain = decode_plain(data, links.records.get)
    return tolerant.convert(plain, annotation, has_records=True)


def _decode_tolerantly(
    decode: Decode, tolerant: TolerantDecoder, data: bytes, annotation: Any
) -> Any:
    try:
        return decode(data, annotation)
    except REJECTIONS:
        return tolerant.convert(decode_plain(data), annotation, has_records=False)
