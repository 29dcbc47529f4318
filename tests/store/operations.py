"""A valid request of each kind, derived from the names and types of its fields."""

import msgspec

from clusterconsensus.store.model.operations import Announce, CheckpointLeases
from tests.support.samples import sample

OF_MEMBERS = (Announce, CheckpointLeases)
"""The changes that no client may send."""

_VALUES = {"prefix": b"p/", "id": 1, "lease": 1, "ttl": 60, "ages": (), "size_bytes": 10**9}


def valid(kind):
    """Return a request with only its required fields, for a store at revision 2 with lease 1."""
    full = sample(kind)
    required = [field.name for field in msgspec.structs.fields(kind) if field.required]
    values = {name: _VALUES.get(name, getattr(full, name)) for name in required}
    if "ttl" in values:  # it grants a new lease
        values |= dict.fromkeys(values.keys() & {"id", "lease"}, 7)
    return kind(**values)
