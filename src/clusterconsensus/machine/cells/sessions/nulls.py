"""Refuses a call that newly puts None into a field or an attribute that forbids it.

None has no identity, so a copy cannot be told from a new one. It counts as a copy if the call has
loaded a forbidden None from a field of the same name.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from clusterconsensus.machine.cells.layouts.conformity import typed_dicts_in
from clusterconsensus.machine.cells.layouts.description import Description
from clusterconsensus.machine.cells.layouts.layout import VALUE
from clusterconsensus.machine.cells.sessions.checkout import (
    Checkout,
    Roots,
    attribute_of,
    by_attribute,
)
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES
from clusterconsensus.machine.cells.values.forms import UnstorableError


def check_nulls(
    replica: Replica, checkout: Checkout, roots: Roots, in_records: dict[str, str]
) -> None:
    """Raise ``UnstorableError`` for a new None. ``in_records`` has those that a writer has met."""
    found = in_records | _outside_records(replica, roots)
    if not found:
        return
    pristine, stored_roots = checkout.pristine()
    stored = pristine.encode(stored_roots, reuses_constants=False).writer.nones
    if new := found.keys() - stored.keys() - _outside_records(replica, stored_roots).keys():
        field = min(new)
        raise forbidden_none(_holder(replica, checkout, roots, field), found[field], field)


def forbidden_none(holder: str, owner: str, field: str) -> UnstorableError:
    """Return the error for a new None in a field of some owner, within an attribute."""
    return UnstorableError(
        f"{holder} cannot be stored: {owner}.{field} must not be None. To allow that, add "
        "'| None' to its annotation"
    )


def _outside_records(replica: Replica, roots: Roots) -> dict[str, str]:
    owner = replica.declaration.name
    return nones_outside_records(owner, replica.description, replica.initial, roots)


def nones_outside_records(
    owner: str, description: Description, initial: Mapping[str, Any], roots: Roots
) -> dict[str, str]:
    """Return the owner of each attribute, or key of a ``TypedDict``, that is wrongly None."""
    places = description.layout.attributes
    found = {}
    for name, value in roots[ATTRIBUTES].items() if ATTRIBUTES in roots else ():
        if value is None and not (description.allows_none(places[name]) or initial[name] is None):
            found[name] = owner
    for typed, fields, cls in typed_dicts_among(description, roots):
        nulls = (each for each in fields if typed.get(each, ...) is None)
        found |= {each: cls.__name__ for each in nulls if not description.allows_none(fields[each])}
    return found


def typed_dicts_among(
    description: Description, roots: Roots
) -> Iterator[tuple[dict[str, Any], Mapping[str, int], Any]]:
    """Yield the results of ``typed_dicts_in`` for all roots."""
    places = description.layout.attributes
    seen: dict[tuple[int, int], Any] = {}
    for section, values in roots.items() if description.with_typed_dicts else ():
        for key, value in values.items():
            if (name := attribute_of(section, key)) not in description.with_typed_dicts:
                continue
            place = places[name] if section == ATTRIBUTES else description.row_place(name, VALUE)
            yield from typed_dicts_in(description, value, place, seen)


def _holder(replica: Replica, checkout: Checkout, roots: Roots, field: str) -> str:
    """Return the attribute that has a None in a field, as in ``Shop.orders``."""
    owner = replica.declaration.name
    for name, some in by_attribute(roots).items():
        if field in checkout.encode(some, ()).writer.nones | _outside_records(replica, some):
            return f"{owner}.{name}"
    return f"a shared record of {owner}"
