"""The declaration of an atomic class in snapshots and logged calls, so that all members agree.

The same call can end differently with and without an undo, or with a table and with a dict.
"""

from __future__ import annotations

import msgspec


class Declaration(msgspec.Struct, frozen=True, array_like=True):
    """From which version a class is atomic (0 for never), and which of its dicts are tables."""

    since: int = 0
    is_table: dict[str, bool] = {}

    def is_in_force(self, version: int) -> bool:
        """Return whether calls of a version are atomic. Version 0 precedes the first change."""
        return 0 < self.since <= max(version, 1)

    def check(self, owner: str, written: Declaration, version: int) -> None:
        """Raise ``TypeError`` if another class would run the calls of a version differently."""
        was_atomic = written.is_in_force(version)
        if was_atomic and not self.is_in_force(version):
            raise TypeError(
                f"{owner} has been atomic since version {written.since}, and that cannot change: "
                f"declare atomic_since={written.since}"
            )
        if self.is_in_force(version) and not was_atomic:
            raise TypeError(
                f"{owner} declares atomic_since={self.since}, but that version was deployed "
                "without it: raise the version of the class, and set atomic_since to the new one"
            )
        for name, is_table in self.is_table.items():
            if was_atomic and written.is_table.get(name, is_table) != is_table:
                raise TypeError(
                    f"{owner}.{name} {'was not' if is_table else 'was'} a Table in the atomic "
                    "class that wrote the data, and that cannot change: add a new attribute, and "
                    "move the data in a call"
                )


decode_declaration = msgspec.msgpack.Decoder(Declaration).decode
