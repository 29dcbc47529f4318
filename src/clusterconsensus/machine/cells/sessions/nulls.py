"""Refuses a call that newly puts None into a field or an attribute that forbids it.

None has no identity, so a copy cannot be told from a new one. It counts as a copy if the call has
loaded a forbidden None from a field of the same name.
"""

from typing import Any

from clusterconsensus.machine.cells.layouts.conformity import typed_dicts_in
from clusterconsensus.machine.cells.layouts.layout import VALUE
from clusterconsensus.machine.cells.sessions.checkout import Checkout, Roots, attribute_of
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
        raise UnstorableError(
            f"{_holder(replica, checkout, roots, field)} cannot be stored: {found[field]}.{field} "
            "must not be None. To allow that, add '| None' to its annotation"
        )


def _outside_records(replica: Replica, roots: Roots) -> dict[str, str]:
    """Return the owner of each attribute, or key of a ``TypedDict``, that is wrongly None."""
    description = replica.description
    places = description.layout.attributes
    found = {}
    for name, value in roots[ATTRIBUTES].items() if ATTRIBUTES in roots else ():
        if value is None and not (
            description.allows_none(places[name]) or replica.initial[name] is None
        ):
            found[name] = replica.declaration.name
    seen: dict[tuple[int, int], Any] = {}
    for section, values in roots.items() if replica.with_typed_dicts else ():
        for key, value in values.items():
            if (name := attribute_of(section, key)) not in replica.with_typed_dicts:
                continue
            place = places[name] if section == ATTRIBUTES else description.row_place(name, VALUE)
            for typed, fields, cls in typed_dicts_in(description, value, place, seen):
                nulls = (each for each in fields if typed.get(each, ...) is None)
                found |= {
                    each: cls.__name__
                    for each in nulls
                    if not description.allows_none(fields[each])
                }
    return found


def _holder(replica: Replica, checkout: Checkout, roots: Roots, field: str) -> str:
    """Return the attribute that has a None in a field, as in ``Shop.orders``."""
    owner = replica.declaration.name
    groups: dict[str, Roots] = {
        name: {name: rows} for name, rows in roots.items() if name != ATTRIBUTES
    }
    groups |= {
        name: {ATTRIBUTES: {name: value}} for name, value in roots.get(ATTRIBUTES, {}).items()
    }
    for name, some in groups.items():
        if field in checkout.encode(some, ()).writer.nones or field in _outside_records(
            replica, some
        ):
            return f"{owner}.{name}"
    return f"a shared record of {owner}"
