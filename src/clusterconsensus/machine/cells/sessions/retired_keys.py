"""Deletes the retired keys of each ``TypedDict``. Decoding keeps them, unlike a record's fields."""

from clusterconsensus.machine.cells.layouts.binding import retires
from clusterconsensus.machine.cells.sessions.checkout import Roots
from clusterconsensus.machine.cells.sessions.nulls import typed_dicts_among
from clusterconsensus.machine.cells.sessions.replica import Replica


def delete_retired_keys(replica: Replica, roots: Roots) -> None:
    """Change a transaction's working objects in place."""
    retired = replica.description.layout.retired
    for typed, fields, cls in typed_dicts_among(replica.description, roots):
        for key in [each for each in typed if each not in fields and type(each) is str]:
            if retires(retired, cls, key) and not replica.binding.has_later_keys({key, *fields}):
                del typed[key]
