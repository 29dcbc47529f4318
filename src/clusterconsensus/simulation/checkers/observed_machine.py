"""Lets a checker observe a replicated class, which a simulated member runs without a wrapper.

Only the codec is replaced, so that each change carries the number of its operation. The member's
applier reports the changes and the installed snapshots.
"""

from collections.abc import Callable
from random import Random

from clusterconsensus.calls import outcomes
from clusterconsensus.runtime.applier import Applier
from clusterconsensus.runtime.replicated_data import Installed
from clusterconsensus.simulation.checkers.instrumented_state import RAISES, InstrumentedState
from clusterconsensus.state import Context


def reading_pauses(rng: Random) -> list[float]:
    """Return pauses for the steps of a snapshot or a digest, so that calls run between them."""
    longest_seconds = rng.choice((0.002, 0.02, 0.1))
    return [rng.uniform(0, longest_seconds) for _ in range(rng.randint(1, 6))]


def result_in(outcome: bytes) -> bytes:
    """Return an outcome as checkers compare it: the encoded result, or the name of the error."""
    if outcome.startswith(outcomes.RESULT):
        return outcome.removeprefix(outcomes.RESULT)
    return RAISES + outcomes.error_of(outcome).kind.encode()


def attach(applier: Applier, witness: InstrumentedState) -> None:
    """Show a witness the applier's state, and limit the applier to the witness's version."""
    witness.replicated = applier.state
    applier.versions = range(witness.__oldest_state_version__, witness.__state_version__ + 1)


def observe(
    applier: Applier, witness: InstrumentedState, count_up_to: Callable[[int], int]
) -> None:
    """Report what an applier does to a ``Machine`` that runs each call.

    Arguments:
        witness: The applier's codec, which holds that ``Machine``.
        count_up_to: Returns the number of changes that take effect up to a sequence.
    """
    apply_change = applier.apply_change
    end_install = applier.end_install

    def observed_change(data: bytes, context: Context) -> bytes:
        ordinal = witness.begin_change(data, context)
        outcome = apply_change(data, context)
        witness.report_result(ordinal, result_in(outcome))
        return outcome

    def observed_install(installed: Installed) -> None:
        end_install(installed)
        witness.report_install(count_up_to(installed.seq))

    applier.apply_change = observed_change  # type: ignore[method-assign]
    applier.end_install = observed_install  # type: ignore[method-assign]
