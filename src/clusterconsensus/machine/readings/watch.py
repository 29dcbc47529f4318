"""The common part of the observers of a machine's calls."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from typing import Any, Self

from clusterconsensus.codec.kinds import CONTAINERS
from clusterconsensus.machine.atomic.observers import observers_by_machine_id

CALL_OBJECTS = 10_000
"""An observer handles this many objects for one call, in about 30 ms. More would block the loop."""
ITEMS_PER_OBJECT = 25
"""This many items of a container count as one more object."""


class SpoiledError(Exception):
    """A reading beside calls may be wrong. It must be repeated while calls wait."""


class Watch(ABC):
    """An ``Observer`` of a machine until ``close``, with a limit on its work for each call."""

    def __init__(self, machine: object) -> None:
        self._machine = machine
        self._machine_id = id(machine)
        self._allowance = CALL_OBJECTS
        self._problem = ""
        """Why a change may have escaped."""
        observers_by_machine_id[id(machine)] = (*observers_by_machine_id.get(id(machine), ()), self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop observing. Idempotent."""
        observers = observers_by_machine_id.pop(self._machine_id, ())
        if others := tuple(each for each in observers if each is not self):
            observers_by_machine_id[self._machine_id] = others

    def spoil(self, reason: str) -> None:
        """Make ``check`` fail."""
        self._problem = self._problem or reason

    def check(self) -> None:
        """Raise ``SpoiledError`` if a change may have escaped."""
        if self._problem:
            raise SpoiledError(self._problem)

    @abstractmethod
    def on_call(self) -> None:
        """See ``Observer``."""

    def on_value(self, value: Any, attribute: str) -> None:
        """Take a value. A failure only spoils the reading: the call succeeds on other members."""
        try:
            if not self._problem:
                self._take(value, attribute)
        except SpoiledError as error:
            self.spoil(f"{attribute} {error}")
        except Exception as error:
            self.spoil(f"{attribute} cannot be copied ({type(error).__name__})")

    @abstractmethod
    def on_table(self, rows: dict[Any, Any], attribute: str) -> None:
        """See ``Observer``."""

    def on_call_ended(self, values: Mapping[str, Any], stored: Iterable[Any]) -> None:
        """See ``Observer``. The call has taken effect, so a failure must not become its result."""
        try:
            self._end_call(values, stored)
        except Exception as error:
            self.spoil(f"a call has stored a value that cannot be read ({type(error).__name__})")
        self._renew_allowance()

    @abstractmethod
    def _end_call(self, values: Mapping[str, Any], stored: Iterable[Any]) -> None:
        """Handle the attributes after a call, and the rows that it has put into tables."""

    @abstractmethod
    def _take(self, value: Any, attribute: str) -> None:
        """Handle a value and all that it reaches, and ``_charge`` for each object."""

    def _charge(self, value: Any) -> None:
        size = len(value) if type(value) in CONTAINERS else 0
        self._allowance -= 1 + size // ITEMS_PER_OBJECT
        if self._allowance < 0:
            raise SpoiledError(f"would need more than {CALL_OBJECTS:,} objects copied at once")

    def _renew_allowance(self) -> None:
        self._allowance = CALL_OBJECTS
