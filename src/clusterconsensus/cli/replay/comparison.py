"""Finds the first call after which two versions of the code differ.

Results are compared for every call, and states as often as a time budget allows. If they differ
after several calls, a further *pass*, with new processes, compares more often among those calls.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

from clusterconsensus.cli.progress import Progress
from clusterconsensus.cli.replay import messages
from clusterconsensus.cli.replay.messages import Applied, Call, Code
from clusterconsensus.cli.replay.process import MAX_CALLS, Process, started
from clusterconsensus.cli.replay.report import Difference, Report
from clusterconsensus.cli.replay.source import Source
from clusterconsensus.cli.replay.values import Value, first_difference
from clusterconsensus.errors import SettingsError
from clusterconsensus.machine.digests.columns import with_names_of

T = TypeVar("T")

DIGEST_SECONDS = 20.0
"""The time that one pass should spend on comparing states."""
MIN_COMPARISONS = 16
"""A pass compares the states at least this often, however slow that is."""
RESULT = "the result"
SAVED_STATE = "the saved state"


class Comparison:
    """One replay of a source with both versions. A *position* is a number of applied calls."""

    def __init__(self, source: Source, previous: Code, current: Code, display: Progress) -> None:
        self.report = Report(source.snapshot_seq, source.last_seq)
        self.previous_fatal: Call | None = None
        self.current_fatal: Call | None = None
        """These two are the calls at which a member with that code would stop."""
        self._source = source
        self._previous = previous
        self._current = current
        self._display = display
        self._task = "comparing"
        self._processes: tuple[Process, ...] = ()
        self._position = 0
        self._equal_position = 0
        """The last position at which the states were equal."""
        self._differing_position = source.calls
        """The first position at which a difference is known, or else the end."""
        self._digest_seconds = 0.0
        self._previous_version = 1
        self._declared_version = 1

    def run(self) -> None:
        """Fill the report.

        Raises:
            SettingsError: the code cannot be imported, or has ended its process.
        """
        with self._new_pass():
            self.report.difference = self._compare_start() or self._scan() or self._hand_over()
            self.report.calls = self._position
            is_equal = self.report.difference is None
            self._check_imports()
            has_new_version = is_equal and self._previous_version < self._declared_version
            repeated = self._ask(messages.Repeat(), Applied) if has_new_version else None
        if repeated is not None:
            self._try_new_version(*repeated)
        elif not is_equal:
            self.report.unexercised = []  # unknown, because the replay has ended early
            self._narrow()

    def obsolete_seq(self) -> int | None:
        """Return an entry whose snapshot may remove the cause of the difference, or None.

        A class may drop an old version or method, or change the default that older data got, once a
        snapshot has saved their effect.
        """
        if fatal := self.previous_fatal or self.current_fatal:
            return fatal.seq
        if self.report.difference and not self.report.calls:
            return self._source.snapshot_seq + 1
        return None

    @contextmanager
    def _new_pass(self, *, uses_newest_version: bool = False) -> Iterator[None]:
        self._position = 0
        start = partial(
            started,
            source_path=self._source.path,
            on_wait=self._show,
            uses_newest_version=uses_newest_version,
        )
        with start(self._previous) as previous, start(self._current) as current:
            self._processes = previous, current
            loaded = previous.loaded()
            self.report.previous_file = loaded.file
            self._previous_version = loaded.version
            loaded = current.loaded()
            self.report.current_file = loaded.file
            self._declared_version = loaded.version
            if not self.report.calls:  # the first pass
                self.report.unexercised = loaded.methods
            self.previous_fatal = previous.receive(Applied).fatal
            self.current_fatal = current.receive(Applied).fatal
            yield

    def _check_imports(self) -> None:
        """Check the previous code's imports. Do so last, because a method may import a module."""
        previous, _ = self._processes
        previous.send(messages.EditedImports())
        if files := previous.receive(list[str]):
            raise SettingsError(
                f"the previous code has imported {files[0]}, which is current code: give "
                f"--previous the same layout as {self._previous.edited_directory}, and add that "
                "module's import folder to PYTHONPATH"
            )

    def _show(self) -> None:
        total = self._source.calls
        text = f"{self._task}: {self._position:,} of {total:,} calls"
        self._display.show(self._position / max(total, 1), text)

    def _ask(self, request: messages.Request, kind: type[T]) -> tuple[T, T]:
        """Return the responses of the previous and the current code, which work in parallel."""
        previous, current = self._processes
        previous.send(request)
        current.send(request)
        return previous.receive(kind), current.receive(kind)

    def _compare_start(self) -> Difference | None:
        """Compare the states before the first call."""
        seq = self._source.snapshot_seq
        if fatal := self.previous_fatal or self.current_fatal:
            found = Difference(seq, "", SAVED_STATE, "loads", fatal.outcome)
        elif (part := self._differing_part()) == messages.SNAPSHOT:
            self.report.uncompared.append(part)  # perhaps only the format has changed
            return None
        elif part:
            found = self._describe(part, seq, "")
        else:
            return None
        self._differing_position = 0
        return found

    def _scan(self) -> Difference | None:
        """Apply calls until a difference shows, or up to the one that is already known."""
        span = self._differing_position - self._equal_position
        while self._position < self._differing_position:
            affordable = math.ceil(span * self._digest_seconds / DIGEST_SECONDS)
            count = max(1, min(affordable, span // MIN_COMPARISONS))
            last, found = self._advance_to(min(self._position + count, self._differing_position))
            if found is None and last is None:  # the other logged calls were duplicates
                break
            if found is None and last is not None:
                found = self._compare_after(last)
            if found is not None:
                self._differing_position = self._position
                return found
            self._equal_position = self._position
        return None

    def _hand_over(self) -> Difference | None:
        """Let the current code install the previous code's latest state, as in a deploy."""
        previous, current = self._processes
        path = f"{self._source.path}.latest"
        previous.send(messages.Save(path))
        if error := previous.receive(str):  # the edit may be meant to repair this
            self.report.uncompared.append(f"{SAVED_STATE} ({error})")
            return None
        current.send(messages.Install(path))
        if error := current.receive(str):
            return Difference(
                self._source.last_seq, "", SAVED_STATE, "loads", f"stops with {error}"
            )
        return None

    def _advance_to(self, position: int) -> tuple[Call | None, Difference | None]:
        """Apply calls until their outcomes differ. Return the last call, and that difference."""
        last = None
        while self._position < position:
            request = messages.Advance(min(position - self._position, MAX_CALLS))
            previous, current = self._ask(request, Applied)
            for before, last in zip(previous.calls, current.calls, strict=False):
                self._count(last)
                if before.checksum != last.checksum:
                    found = Difference(last.seq, last.text, RESULT, before.outcome, last.outcome)
                    return last, found
            if fatal := previous.fatal or current.fatal:
                self.previous_fatal = previous.fatal
                self.current_fatal = current.fatal
                self._position += 1
                return last, Difference(fatal.seq, fatal.text, RESULT, "applies it", fatal.outcome)
            if len(current.calls) < request.count:
                break
        return last, None

    def _count(self, call: Call) -> None:
        self._position += 1
        if call.method in self.report.unexercised:
            self.report.unexercised.remove(call.method)

    def _compare_after(self, call: Call) -> Difference | None:
        self.report.comparisons += 1
        part = self._differing_part()
        if not part:
            return None
        if self._position > self._equal_position + 1:  # a further pass will name the value
            return Difference(call.seq, call.text, part)
        return self._describe(part, call.seq, call.text)

    def _differing_part(self) -> str:
        """Return the name of a part of the states that differs, or ""."""
        if messages.SNAPSHOT in self.report.uncompared:
            return ""
        began = time.monotonic()
        part = self._compare_digests()
        self._digest_seconds = time.monotonic() - began
        return part

    def _compare_digests(self) -> str:
        previous, current = self._ask(messages.Digest(), dict[str, int])
        current = with_names_of(previous, current)
        for part, digest in previous.items():
            if current.get(part, digest) != digest:
                return part
        unmatched = sorted(previous.keys() - current)
        self.report.uncompared = sorted({*self.report.uncompared, *unmatched})
        # Some digests, such as a TypedDict's, have no counterpart once a field has been added.
        attributes = set(map(_attribute_of, current))
        for part in unmatched:
            if "#" in part and _attribute_of(part) in attributes and self._differing_value(part):
                return part
        return ""

    def _differing_value(self, part: str) -> tuple[str, str, str] | None:
        attribute = _attribute_of(part)
        values = self._ask(messages.Describe(attribute), Value)
        return first_difference(attribute, *values, skips_missing=part in self.report.uncompared)

    def _describe(self, part: str, seq: int, call: str) -> Difference:
        """Name the value that makes a part of the states differ."""
        has_values = part not in (messages.STATE_DIGEST, messages.SNAPSHOT)
        if has_values and (found := self._differing_value(part)):
            return Difference(seq, call, *found)
        return Difference(seq, call, part)

    def _narrow(self) -> None:
        """Make further passes, until the difference follows directly on equal states."""
        self._task = "searching the first difference"
        while self._differing_position > self._equal_position + 1 and not self.previous_fatal:
            with self._new_pass():
                self._advance_to(self._equal_position)
                found = self._scan()
            if found is None:  # the code is not deterministic
                return
            self.report.difference = found
            self.report.calls = self._position

    def _try_new_version(self, previous: Applied, current: Applied) -> None:
        """List the calls that raise only with the newest version in force.

        The arguments have the calls that were repeated on the latest state. They reveal a migration
        that fails only on data that the logged calls have written. The new version may also forbid
        a repetition as such, but then it does so on the state that it has built itself, too.
        """
        self.report.new_version = self._declared_version
        self._task = f"trying version {self._declared_version}"
        with self._new_pass(uses_newest_version=True):
            self._replay_with_newest_versions()
            _, on_own_state = self._ask(messages.Repeat(), Applied)
        forbidden = {(call.method, call.exception) for call in on_own_state.calls}
        for call in _newly_raising(previous, current):
            if (call.method, call.exception) not in forbidden:
                self.report.add_raising(call, is_repeated=True)
        if current.fatal and not previous.fatal:
            self.report.add_raising(current.fatal, is_repeated=True)

    def _replay_with_newest_versions(self) -> None:
        """Let each code use its newest version, so that an earlier deploy's rules are not new."""
        while True:
            previous, current = self._ask(messages.Advance(MAX_CALLS), Applied)
            self._position += len(current.calls)
            for call in _newly_raising(previous, current):
                self.report.add_raising(call, is_repeated=False)
            if len(current.calls) < MAX_CALLS:
                break
        if current.fatal and not previous.fatal:
            self.report.add_raising(current.fatal, is_repeated=False)


def _newly_raising(previous: Applied, current: Applied) -> list[Call]:
    pairs = zip(previous.calls, current.calls, strict=False)
    return [after for before, after in pairs if after.exception not in ("", before.exception)]


def _attribute_of(part: str) -> str:
    return part.partition("/")[0]
