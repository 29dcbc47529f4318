"""Tells invalid calls from a changed class, in logs below the feature level ``CHECKED_LEVEL``.

A call *fits* if the current class has its method and accepts its arguments. Members below that
level logged the calls of external clients unvalidated, so one that does not fit may always have
been invalid. It is only a *suspect*, and is excused if another call of the same method fits.
Otherwise it indicates a changed class if the method still exists, or seems to have been renamed.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from clusterconsensus.errors import ReplayError
from clusterconsensus.machine.base import Machine, methods_of, resolve
from clusterconsensus.machine.methods.method import Method


class Suspect(NamedTuple):
    """A call that does not fit, and the error to raise if the class has changed."""

    args: Sequence[object]
    named: Mapping[str, object]
    error: ReplayError


class UnvalidatedCalls:
    """The calls in one log that do not fit, and the evidence that their methods are unchanged."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.suspects: dict[str, Suspect] = {}
        """For each method name, the first call that does not fit. ``check`` clears it."""
        self.methods_with_valid_calls: set[str] = set()
        """The names of the methods that have a call which fits."""

    @property
    def needs_evidence(self) -> bool:
        """Whether some call may either have been invalid or indicate a changed class."""
        return not self.methods_with_valid_calls.issuperset(self.suspects)

    def note_earlier_call(self, change: Sequence[Any]) -> None:
        """Count a call from before the snapshot as evidence that its method is unchanged.

        ``change`` is ``[method name, arguments, named arguments]``. It counts only if the class
        still has the method and accepts the arguments; otherwise ``resolve`` raises.
        """
        with suppress(Exception):
            resolve(self._machine, change)
            self.methods_with_valid_calls.add(change[0])

    def check(self) -> None:
        """Raise ``ReplayError`` if the logged calls show that a method was changed or renamed.

        A *suspect* is a logged call whose method or arguments the current class does not accept.
        That alone proves nothing, because early releases logged even invalid calls of clients. So
        the method's other calls decide. If no error is raised, the suspects are forgotten.
        """
        methods = methods_of(type(self._machine))
        without_valid_calls = [
            method for name, method in methods.items() if name not in self.methods_with_valid_calls
        ]
        for name, suspect in self.suspects.items():
            if name in self.methods_with_valid_calls:
                continue  # other calls of this method are valid, so it has not changed
            # If the method exists, it accepts none of its calls, so its signature has changed. If
            # not, it was probably renamed if a method without valid calls accepts these arguments.
            if name in methods or any(
                self._fits(method, suspect) for method in without_valid_calls
            ):
                raise suspect.error
        self.suspects.clear()

    def _fits(self, method: Method, suspect: Suspect) -> bool:
        try:
            method.bind(self._machine, suspect.args, suspect.named)
        except Exception:
            return False
        return True
