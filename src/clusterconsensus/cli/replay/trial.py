"""Repeats the calls with the new version in force, after which no rollback is possible."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from clusterconsensus.cli.replay import messages
from clusterconsensus.cli.replay.messages import Applied, AppliedCall, Mode
from clusterconsensus.cli.replay.pair import Edit, Pair, Position, new_pass
from clusterconsensus.cli.replay.process import MAX_CALLS, Process, ask_all, started
from clusterconsensus.cli.replay.report import RESULT, Difference, Report
from clusterconsensus.cli.replay.source import Source
from clusterconsensus.cli.replay.states import Pace, States


@dataclass(frozen=True)
class Repetition:
    """Each version's last calls, repeated on the latest state with its newest version in force."""

    version: int
    """The newest version of the current code."""
    previous: Applied
    current: Applied
    fault: Difference | None
    """Why the current code could not take a snapshot afterwards."""


def repeat_last_calls(pair: Pair, source: Source) -> Repetition:
    """Repeat the last call of each method. Both versions must have the latest state."""
    previous, current = ask_all(pair.processes, messages.Repeat(), Applied)
    found = None if current.fatal else pair.states.unsavable()
    fault = Difference(source.last_seq, "", *found) if found else None
    return Repetition(pair.loaded[1].version, previous, current, fault)


def run_trial(
    edit: Edit, source: Source, mode: Mode, repetition: Repetition, report: Report
) -> None:
    """Add the findings with the new version in force to a report."""
    report.new_version = repetition.version
    position = Position(edit.display, f"trying version {repetition.version}", source.calls)
    with (
        started(edit.current, source.path, mode, position.show, hash_seed=1) as peer,
        new_pass(edit, source, mode, position) as pair,
    ):
        peer.loaded()
        peer.receive(Applied)
        trial = Trial(source, [*pair.processes, peer], report, position.move)
        if mode.sample_version:
            trial.join()
        trial.run(repetition.previous, repetition.current)
    report.difference = report.difference or repetition.fault


class Trial:
    """A pass in which each code uses its newest version, so an earlier deploy's rules are not new.

    Arguments:
        processes: The previous code, and the current code twice, like two members.
        on_applied: Receives the number of calls that were applied since its last call.
    """

    def __init__(
        self,
        source: Source,
        processes: Sequence[Process],
        report: Report,
        on_applied: Callable[[int], None],
    ) -> None:
        self._source = source
        self._processes = processes
        self._report = report
        self._on_applied = on_applied
        previous, current, peer = processes
        self._versions = States(previous, current, f"{source.path}.saved")
        self._members = States(current, peer, f"{source.path}.saved")

    def join(self) -> None:
        """Give all processes the state of the previous code."""
        self._versions.hand_over()
        self._members.hand_over()

    def run(self, previous: Applied, current: Applied) -> None:
        """Add the calls that newly raise to the report, and a fault that would harm a member.

        The arguments have the calls that were repeated on the latest state. They reveal a migration
        that fails only on data that the logged calls have written. The new version may also forbid
        a repetition as such, but then it does so on the state that it has built itself, too.
        """
        self._report.difference = self._replay()
        on_own_state = self._processes[1].ask(messages.Repeat(), Applied)
        forbidden = {(call.method, call.exception) for call in on_own_state.calls}
        outcomes = {call.method: call.exception for call in previous.calls}
        for call in current.calls:
            is_new = call.exception not in ("", outcomes.get(call.method, call.exception))
            if is_new and (call.method, call.exception) not in forbidden:
                self._report.add_raising(call, is_repeated=True)
        if current.fatal and not previous.fatal:
            self._report.add_raising(current.fatal, is_repeated=True)

    def _replay(self) -> Difference | None:
        pace = Pace()
        unchecked = 0
        while True:
            due = pace.count(self._source.calls)
            request = messages.Advance(min(due - unchecked, MAX_CALLS))
            previous, current, peer = ask_all(self._processes, request, Applied)
            self._on_applied(len(current.calls))
            for before, after in zip(previous.calls, current.calls, strict=False):
                if after.exception not in ("", before.exception):
                    self._report.add_raising(after, is_repeated=False)
            for one, other in zip(current.calls, peer.calls, strict=False):
                if one.checksum != other.checksum:
                    return Difference(one.seq, one.text, RESULT, one.outcome, other.outcome)
            if current.fatal:
                if not previous.fatal:
                    self._report.add_raising(current.fatal, is_repeated=False)
                return None
            unchecked += len(current.calls)
            has_ended = len(current.calls) < request.count
            if has_ended:
                return self._check(None) if unchecked else None
            if unchecked == due:
                with pace.checking():
                    if found := self._check(current.calls[-1]):
                        return found
                unchecked = 0

    def _check(self, call: AppliedCall | None) -> Difference | None:
        """Check the states after a call, or at the end."""
        found = self._versions.unsavable() or self._members.difference()
        if found is None:
            return None
        if found[0] == messages.SNAPSHOT:  # its order may depend on the hash seed
            self._members.uncompared.add(messages.SNAPSHOT)
            return None
        if call is None:
            return Difference(self._source.last_seq, "", *found)
        return Difference(call.seq, call.text, *found)
