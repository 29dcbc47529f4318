"""The wire formats of the other transports preserve simulated messages and do not change a run."""

import pytest
from msgspec.structs import replace

from clusterconsensus.consensus.messages import Accept
from clusterconsensus.simulation import draw, run
from clusterconsensus.simulation.runner import seeds
from clusterconsensus.simulation.world.wire_formats import EVERY, FORMS, Check, check_of, checked
from clusterconsensus.transport.envelope import opened, sealed

SEED = 19
"""Most kinds of messages are sent in it."""


def trace_with(check: Check | None, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(seeds, "check_of", lambda seed: check)
    result = run(draw(SEED))
    assert result.violation is None, result.violation
    return result.trace


@pytest.mark.slow
def test_simulation_trace_is_identical_in_every_wire_format(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plain = trace_with(None, monkeypatch)
    for name, make in FORMS.items():
        assert trace_with(checked(name, make()), monkeypatch) == plain


def test_wire_format_check_runs_on_every_nth_seed() -> None:
    with_a_form = [seed for seed in range(2 * EVERY) if check_of(seed) is not None]
    assert with_a_form == [0, EVERY]


def test_wire_format_that_drops_a_field_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def forget(content: bytes) -> bytes:
        header, message = opened(content)
        if isinstance(message, Accept) and message.level > 1:
            message = replace(message, level=1)  # the default
        return sealed(header, message)

    monkeypatch.setattr(seeds, "check_of", lambda seed: checked("a form", forget))
    result = run(draw(SEED))
    assert result.violation is not None
    assert result.violation.rule == "FormError"
