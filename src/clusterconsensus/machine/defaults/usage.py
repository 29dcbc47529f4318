"""The defaults that one member has given to data which is older than a field or parameter.

Such data gets the default of the class that loads it, and reads then show that value. Until a
snapshot has saved it, a class with another default would change it.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field

from clusterconsensus.machine.defaults.saved_values import SavedValue
from clusterconsensus.machine.defaults.tables import ATTRIBUTES, Owner, Place, Table, differences
from clusterconsensus.machine.fields import (
    Field,
    Records,
    default_value,
    encode_default,
    record_fields,
)
from clusterconsensus.machine.legacy.default_history import DefaultHistory


@dataclass
class DefaultUsage:
    """The defaults of a member's class, and those that its data depends on."""

    table: Table = field(default_factory=dict)
    names: dict[Owner, str] = field(default_factory=dict)
    records_with_hidden_fields: Collection[str] = ()
    """The records that only a type variable names. Their data does not show which fields it has."""
    position: Callable[[], int] = int
    """Returns the sequence that the member has applied, or whose snapshot it is installing."""
    history: DefaultHistory | None = None
    """The defaults that release 0.11.0 has given, while no later snapshot has saved them."""
    saved: Table = field(default_factory=dict)
    """The table of the snapshot that was installed last."""
    filled: set[Place] = field(default_factory=set)
    """The defaults of this class that older data has got."""
    added: set[Place] = field(default_factory=set)
    """The defaults of this class that an installed snapshot has lacked."""
    unsaved_seq: int = -1
    """Only a snapshot after this sequence has all values, and the table of this class."""
    is_uncompared: bool = False
    """Whether data has got a default since the copy last matched another."""

    def __reduce__(self) -> tuple[object, ...]:
        return DefaultUsage, ()  # a copy of a machine does not belong to its member

    def on_snapshot(self, saved: Table, attributes: Collection[str]) -> None:
        """Note which of this class's defaults fill the gaps in a snapshot that is being loaded.

        If the class that wrote it had other defaults or attributes, a new snapshot is needed to
        save the resulting values.

        Arguments:
            saved: The checksums of that class's defaults, as ``self.table`` has this class's.
            attributes: The names of the attributes in the snapshot.
        """
        self.saved = saved
        # The defaults that release 0.11.0 has recorded matter only until a snapshot has the values.
        if self.history is not None and self.history.is_superseded_by(saved):
            self.history = None
        changed, added = differences(saved, self.table)
        own_attributes = self.table.get(ATTRIBUTES, {}).keys()
        missing_attributes = {(ATTRIBUTES, key) for key in own_attributes - attributes}
        # The decoder reports a missing field of a record later, through ``note_missing``. It cannot
        # do so if the snapshot does not list the record's fields, so assume that the data lacks
        # every added field of such a record.
        undetectable = {
            (name, key) for name, key in added if name in self.records_with_hidden_fields
        }
        self.filled = missing_attributes | undetectable  # the defaults that the data gets
        self.added |= added
        if changed or added or missing_attributes:
            self.on_unsaved()

    def on_unsaved(self) -> None:
        """Note that the copy depends on this class's defaults in a way that no snapshot records."""
        self.unsaved_seq, self.is_uncompared = self.position(), True

    def computed_defaults(self) -> Records:
        """Return what the default factory of each newly added field produces, encoded.

        The result is keyed by record name and field key, and is stored in snapshots. After a
        rollback, the older class lacks such a field. It may drop the field's value if that equals
        the stored default, because no data is lost then.
        """
        results: Records = {}
        # These fields were missing from an installed snapshot, or from other older data.
        added_fields = self.added | self.filled
        for owner, owner_name in self.names.items():
            for record_field in record_fields(owner) or ():
                # Skip a constant default (``full_default``), which snapshots store anyway.
                if (owner_name, record_field.key) in added_fields and not record_field.full_default:
                    with suppress(Exception):  # a factory may need the other fields
                        value = encode_default(default_value(owner, record_field))
                        results.setdefault(owner.__name__, {})[record_field.key] = value
        return results

    def note_missing(self, owner: Owner, missing: Field) -> SavedValue | None:
        """Note that older data lacks a field or parameter of ``owner``, a record type or a method.

        The data gets a default, and ``on_unsaved`` notes that no snapshot has that value yet.
        Returns None if the current default applies. If release 0.11.0 has already given the data
        another default, returns that value from ``history``.

        Raises:
            TypeError: the data had another default, which is unknown or no longer fits.
        """
        owner_name = self.names.get(owner, "")
        place = owner_name, missing.key
        if self.history is not None and self.history.has(place):
            self.on_unsaved()
            return self.history.earlier_default(place, owner, missing)
        # Track the default as filled in only if the class's table has a checksum of it. Without
        # one, a later change of the default could not be detected anyway.
        checksum = self.table.get(owner_name, {}).get(missing.key)
        if checksum:
            self.filled.add(place)
            self.on_unsaved()
        return None
