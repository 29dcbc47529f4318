"""Walks through the states that the logged calls produce, as many as a time budget allows."""

import os
from collections.abc import Iterator
from dataclasses import dataclass

from clusterconsensus.cli.replay import messages
from clusterconsensus.cli.replay.messages import AppliedCall
from clusterconsensus.cli.replay.pair import Pair
from clusterconsensus.cli.replay.process import MAX_CALLS, ask_all
from clusterconsensus.cli.replay.source import Source
from clusterconsensus.cli.replay.states import Pace

BUDGET_SHARE = 0.25
"""The time for the stops of one pass, as a share of that for comparing states."""


@dataclass(frozen=True)
class Stop:
    """A state at which both processes wait."""

    seq: int
    call: str
    """The text of the call that has led to the state, if any."""
    calls: dict[str, AppliedCall]
    """By method, the previous code's last call since the previous stop."""
    is_comparable: bool
    """Whether the deploy may meet such a state. It meets none from before an earlier deploy."""
    is_latest: bool = False


def stops(pair: Pair, source: Source, latest_path: str = "") -> Iterator[Stop]:
    """Apply the calls as samples. End with the member's real state, if ``latest_path`` has it."""
    pace = Pace(BUDGET_SHARE)
    is_joined = not pair.states.hand_over().has_failed
    yield Stop(source.snapshot_seq, "", {}, is_comparable=False)
    while True:
        last, calls, has_refused = _advance(pair, pace.count(source.calls))
        if last is None:
            break
        with pace.checking():  # this includes the caller's work at the stop
            if has_refused or not is_joined:  # the current code lacks the effect of some calls
                is_joined = not pair.states.hand_over().has_failed
            yield Stop(last.seq, last.text, calls, is_joined and not last.has_older_version)
    if os.path.exists(latest_path):
        errors = ask_all(pair.processes, messages.Install(latest_path), str)
        is_joined = not any(errors)
    yield Stop(source.last_seq, "", {}, is_joined, is_latest=True)


def _advance(pair: Pair, count: int) -> tuple[AppliedCall | None, dict[str, AppliedCall], bool]:
    """Return the last call, that of each method, and whether the current code has refused any."""
    last = None
    calls: dict[str, AppliedCall] = {}
    has_refused = False
    while count:
        previous, current = pair.advance(min(count, MAX_CALLS))
        if not (previous.calls and current.calls):
            break
        last = previous.calls[-1]
        calls |= {call.method: call for call in previous.calls}
        has_refused |= any(call.is_refused for call in current.calls)
        count -= len(previous.calls)
        pair.position.move(len(previous.calls))
    return last, calls, has_refused
