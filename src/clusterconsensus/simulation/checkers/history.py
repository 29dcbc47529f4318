"""The history of client calls and results: the input of the linearizability check.

Each call is one operation, with its invocation time, return time and outcome. Many events share one
instant of virtual time, so invocations and returns also take a *step* from a shared counter.
Operation A precedes B exactly if ``A.returned_step < B.invoked_step``. If neither precedes the
other, they are concurrent and may have taken effect in either order.

A missing outcome is not a failure. A pending call, or one with an unknown outcome, may take effect
at any time after its invocation, or never. A call reported as *not applied* must never take effect.
"""

import math
from collections.abc import Iterator
from typing import Any, Literal

import msgspec

Outcome = Literal["waits", "ok", "unknown", "not applied"]
"""``waits``: still pending. ``ok``: a result arrived. ``unknown``: no result will arrive."""

NEVER = 1 << 62
"""The ``returned_step`` of an operation that has not returned; greater than every real step."""


class Operation(msgspec.Struct, eq=False, gc=False):
    """One call of one client.

    Arguments:
        number: A unique number, starting at 1, in order of invocation.
        client: The name of the client.
        call: A tuple of the call's name and arguments, such as ``("put", "x", 5)``.
        invoked: The invocation time, in virtual seconds.
        invoked_step: The history step of the invocation.
        returned: The time of the result or definite failure; infinite if there was neither.
        returned_step: The history step of the return; ``NEVER`` if there was none.
        outcome: The outcome that the client observed.
        result: The result, if the outcome is ``"ok"``.
        place: The operation's position in the log, if known. The checker tries this order first,
            but does not trust it.
    """

    number: int
    client: str
    call: Any
    invoked: float
    invoked_step: int
    returned: float = math.inf
    returned_step: int = NEVER
    outcome: Outcome = "waits"
    result: Any = None
    place: float | None = None

    @property
    def matters(self) -> bool:
        """Whether the operation may have taken effect: its outcome is not *not applied*."""
        return self.outcome != "not applied"


class History:
    """All client operations of one run, in order of invocation."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self._step = 0

    def begin(self, client: str, call: Any, now: float) -> Operation:
        """Record the invocation of a call.

        Arguments:
            client: The name of the client.
            call: The call; see ``Operation``.
            now: The virtual time, in seconds.
        """
        self._step += 1
        operation = Operation(len(self.operations) + 1, client, call, now, self._step)
        self.operations.append(operation)
        return operation

    def end(self, operation: Operation, now: float, outcome: Outcome, result: Any = None) -> None:
        """Record the outcome of a call.

        Arguments:
            operation: The operation that ``begin`` returned.
            now: The virtual time, in seconds.
            outcome: Any outcome except ``"waits"``.
            result: The result, if the outcome is ``"ok"``.

        Raises:
            ValueError: the operation has already ended, or ``outcome`` is ``"waits"``.
        """
        if operation.outcome != "waits":
            raise ValueError(f"the operation has already ended: {describe(operation)}")
        if outcome == "waits":
            raise ValueError("an operation cannot end with the outcome 'waits'")
        operation.outcome = outcome
        if outcome == "unknown":
            return  # it may still take effect, so it is concurrent with all later calls
        self._step += 1
        operation.returned = now
        operation.returned_step = self._step
        operation.result = result

    def relevant(self) -> Iterator[Operation]:
        """Return the operations to check: all except those that were not applied."""
        return (operation for operation in self.operations if operation.matters)


def describe(operation: Operation) -> str:
    """Format an operation, as in ``#7 c1 put('x', 5) returned 4, 1.250000 s to 1.262500 s``."""
    name, *arguments = operation.call
    call = f"{name}({', '.join(repr(argument) for argument in arguments)})"
    begin = f"#{operation.number} {operation.client} {call}"
    if operation.outcome == "ok":
        outcome = f"returned {operation.result!r}"
    else:
        outcome = {"waits": "waits", "unknown": "is unknown"}.get(operation.outcome, "not applied")
    if operation.returned_step == NEVER:
        times = f"since {operation.invoked:.6f} s"
    else:
        times = f"{operation.invoked:.6f} s to {operation.returned:.6f} s"
    place = "" if operation.place is None else f", at {operation.place:g} in the log"
    return f"{begin} {outcome}, {times}{place}"
