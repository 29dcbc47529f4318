"""Shows the objects that calls get hold of to the snapshots and digests that are in progress."""

from collections.abc import Iterable, Mapping
from typing import Any, Protocol


class Observer(Protocol):
    """A reader of one machine. None of its methods may raise."""

    def on_call(self) -> None:
        """Handle a call that is about to run."""

    def on_value(self, value: Any, attribute: str) -> None:
        """Handle a value that a call is about to get, or to remove from a table."""

    def on_table(self, rows: dict[Any, Any], attribute: str) -> None:
        """Handle a table whose items a call may assign or remove."""

    def on_call_ended(self, values: Mapping[str, Any], stored: Iterable[Any]) -> None:
        """Handle the attributes after a call, and the rows that it has put into tables."""

    def spoil(self, reason: str) -> None:
        """Handle a change that no undo log has seen."""


observers_by_machine_id: dict[int, tuple[Observer, ...]] = {}


def spoil_readings(machine: object, reason: str) -> None:
    """Report that a machine is about to change without an undo log."""
    for observer in observers_by_machine_id.get(id(machine), ()):
        observer.spoil(reason)
