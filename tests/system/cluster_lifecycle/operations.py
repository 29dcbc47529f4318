"""Build client histories of real processes for the simulator's linearizability checker (I-16).

``gathered`` merges the client logs (``clients``) of all runs of all members into one history,
ordered by timestamp. With equal timestamps, an invocation is ordered before a return, so the two
calls count as concurrent. That is more permissive and causes no false failure. A call without its
second line has an unknown outcome: its process was killed or is paused.

Each value is written by only one call, so ``placed`` can find the index of each change in the
members' common history, even if the client got no response.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from clusterconsensus.simulation.checkers.history import NEVER, Operation, describe
from tests.system.cluster_lifecycle.clients import Call, Return

_decode = msgspec.json.Decoder(Call | Return).decode


def gathered(paths: Iterable[Path]) -> list[Operation]:
    """The history that all clients together have written down so far."""
    events: list[tuple[int, bool, str, Call | Return]] = []
    for path in sorted(paths):
        for line in path.read_bytes().splitlines(keepends=True):
            if line.endswith(b"\n"):  # else the process was killed inside it
                reported = _decode(line)
                events.append((reported.at, isinstance(reported, Return), path.stem, reported))
    events.sort(key=lambda event: event[:3])
    began = events[0][0] if events else 0
    found: dict[tuple[str, int], Operation] = {}
    for step, (at, _, client, reported) in enumerate(events, 1):
        seconds = (at - began) / 1e9
        if isinstance(reported, Call):
            number = len(found) + 1
            found[client, reported.number] = Operation(number, client, reported.call, seconds, step)
            continue
        operation = found[client, reported.number]
        operation.outcome = reported.outcome  # type: ignore[assignment]  # as Clients._call writes it
        if reported.outcome != "unknown":  # what is unknown may yet take effect
            operation.returned, operation.returned_step = seconds, step
            operation.result = reported.result
    return list(found.values())


def placed(operations: Sequence[Operation], history: Sequence[tuple[Any, ...]]) -> None:
    """Assign each change its position in the members' common history.

    Raises:
        AssertionError: a change that was acknowledged is not in it, or one is of which a client was
            told that it was not applied (X4).
    """
    places = {change[-1]: place for place, change in enumerate(history) if len(change) > 2}
    for operation in operations:
        if operation.call[0] == "get":
            continue
        place = places.pop(operation.call[-1], None)
        operation.place = None if place is None else float(place)
        if operation.outcome == "ok":
            assert place is not None, f"it is lost: {describe(operation)}"
        elif operation.outcome == "not applied":
            assert place is None, f"it was applied all the same: {describe(operation)}"
    assert not places, f"nobody has called for {sorted(places)}"


def with_a_stale_read(operations: Sequence[Operation]) -> list[Operation] | None:
    """The same history, in which one read got a value that was overwritten before it was called;
    None as long as there is no read for which that would be true."""
    changed = list(operations)
    for index, read in enumerate(operations):
        if read.call[0] != "get" or read.outcome != "ok":
            continue
        for put in operations:
            if (
                put.call[:2] == ["put", read.call[1]]
                and put.outcome == "ok"
                and put.returned_step < read.invoked_step
                and put.result != read.result
            ):
                changed[index] = msgspec.structs.replace(read, result=put.result)
                return changed
    return None


def outcomes(operations: Iterable[Operation]) -> dict[str, int]:
    """Summarize the operations by kind and outcome."""
    found: dict[str, int] = {}
    for operation in operations:
        outcome = "no answer" if operation.returned_step == NEVER else operation.outcome
        kind = f"{operation.call[0]} {outcome}"
        found[kind] = found.get(kind, 0) + 1
    return dict(sorted(found.items()))
