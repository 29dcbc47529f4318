"""Compares the states of two replaying processes."""

import math
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from clusterconsensus.cli.replay import messages
from clusterconsensus.cli.replay.process import Process, ask_all
from clusterconsensus.cli.replay.report import NEXT_SNAPSHOT
from clusterconsensus.cli.replay.values import MISSING, Value, attribute_of, first_difference
from clusterconsensus.machine.digests.columns import with_names_of

CHECK_SECONDS = 20.0
"""The time that one pass should spend on checking states."""
MIN_CHECKS = 16
"""A pass checks the states at least this often, however slow that is."""

Finding = tuple[str, str, str]
"""A path, and its text on each side. The texts are empty if the value is unknown."""


@dataclass(frozen=True)
class HandOver:
    """The result of passing a state from one process to the other."""

    error: str

    @property
    def has_failed(self) -> bool:
        """Whether the state could not be saved or installed."""
        return bool(self.error)


class Pace:
    """Spaces the checks of the states, so that they keep to a ``share`` of their time budget."""

    def __init__(self, share: float = 1.0) -> None:
        self._share = share
        self._seconds = 0.0

    def count(self, span: int) -> int:
        """Return the number of calls until the next check, in a pass over ``span`` calls."""
        affordable = math.ceil(span * self._seconds / (self._share * CHECK_SECONDS))
        return max(1, min(affordable, span // MIN_CHECKS))

    @contextmanager
    def checking(self) -> Iterator[None]:
        """Measure one check."""
        began = time.monotonic()
        yield
        self._seconds = time.monotonic() - began


class States:
    """The states of two processes. ``path`` names a file through which they can pass a state."""

    def __init__(self, previous: Process, current: Process, path: str) -> None:
        self._previous = previous
        self._current = current
        self._both = previous, current
        self._path = path
        self.uncompared: set[str] = set()
        """The parts of the previous state that have no counterpart in the current one."""
        self.unfilled: set[int] = set()
        """The hashes of the digests with which no call had filled an addition, in any pass."""

    def hand_over(self) -> HandOver:
        """Let the current code install the previous code's state."""
        error = self._previous.ask(messages.Save(self._path), str)
        return HandOver(error or self._current.ask(messages.Install(self._path), str))

    def unsavable(self) -> Finding | None:
        """Return why only the current code cannot take a snapshot, if that is so."""
        request = messages.Save(os.devnull)
        if (error := self._current.ask(request, str)) and not self._previous.ask(request, str):
            return NEXT_SNAPSHOT, "succeeds", f"fails with {error}"
        return None

    def difference(self, *, names_value: bool = True) -> Finding | None:
        """Return a part of the states that differs. Naming its value may take long."""
        if messages.SNAPSHOT in self.uncompared:
            return None
        previous, own = ask_all(self._both, messages.Digest(), dict[str, int])
        current = with_names_of(previous, own)
        for part, digest in previous.items():
            if current.get(part, digest) != digest:
                has_values = names_value and part not in (messages.STATE_DIGEST, messages.SNAPSHOT)
                return (self._differing_value(part) if has_values else None) or (part, "", "")
        unmatched = sorted(previous.keys() - current)
        self.uncompared.update(unmatched)
        # Some digests, such as a TypedDict's, have no counterpart once a field has been added.
        attributes = set(map(attribute_of, current))
        for part in unmatched:
            is_comparable = "#" in part and attribute_of(part) in attributes
            if is_comparable and (found := self._differing_value(part)):
                return found
        return self._filled_addition(previous, own)

    def has_dropped_values(self) -> bool:
        """Return whether the previous state has a value in a field that the current one lacks."""
        previous, current = ask_all(self._both, messages.Digest(), dict[str, int])
        attributes = frozenset(map(attribute_of, current))
        compared = self._compare_saved(self._current, self._previous, attributes, previous)
        return compared.difference is not None

    def _differing_value(self, part: str) -> Finding | None:
        attribute = attribute_of(part)
        values = ask_all(self._both, messages.Describe(attribute), Value)
        return first_difference(attribute, *values, skips_missing=part in self.uncompared)

    def _filled_addition(self, previous: dict[str, int], own: dict[str, int]) -> Finding | None:
        """Return a value that old calls have written to an added attribute or field.

        A member that is updated early runs those calls. One that is updated later loads their
        effect from the previous code's snapshot, and both must then hold the same values.
        """
        added = own.keys() - with_names_of(own, previous)
        attributes = frozenset(
            map(attribute_of, added - {messages.STATE_DIGEST, messages.SNAPSHOT})
        )
        key = hash((_digests_in(attributes, previous), _digests_in(attributes, own)))
        if not attributes or key in self.unfilled:  # loading a large state takes long
            return None
        compared = self._compare_saved(self._previous, self._current, attributes, own)
        if compared.difference:
            path, loaded, written = compared.difference
            return (
                path,
                MISSING if loaded == MISSING else f"{MISSING}, and loaded as {loaded}",
                written,
            )
        if compared.is_loaded:
            self.unfilled.add(key)
        return None

    def _compare_saved(
        self, writer: Process, reader: Process, attributes: frozenset[str], digests: dict[str, int]
    ) -> messages.Compared:
        if writer.ask(messages.Save(self._path), str):
            return messages.Compared(is_loaded=False)
        request = messages.CompareSaved(self._path, attributes, digests)
        return reader.ask(request, messages.Compared)


def _digests_in(attributes: frozenset[str], digests: dict[str, int]) -> frozenset[tuple[str, int]]:
    return frozenset(item for item in digests.items() if attribute_of(item[0]) in attributes)
