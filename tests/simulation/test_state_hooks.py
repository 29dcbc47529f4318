"""The hooks of a state reach the lower layers, also through wrappers."""

from unittest.mock import Mock

import pytest

from clusterconsensus.simulation.checkers.instrumented_state import InstrumentedState
from clusterconsensus.state import Hooks, hooks_of
from clusterconsensus.store import StoreCodec, StoreState
from tests.participant.helpers import Book, cluster, run
from tests.simulation.watched_state import watched


def instrumented(state):
    return InstrumentedState(Mock(), "a", state, StoreCodec(), Mock())


@pytest.mark.parametrize("wrap", [instrumented, watched])
def test_wrapper_forwards_the_hooks_and_the_restore_notification(wrap):
    state = StoreState()
    wrapper = wrap(state)
    assert hooks_of(wrapper) == hooks_of(state) != Hooks()
    wrapper.on_cluster_restored(10**15)
    assert state.space.revision >= 10**15


def test_state_that_has_every_attribute_has_no_hooks():
    assert hooks_of(Mock()) == Hooks()


def test_attributes_of_an_application_are_not_taken_for_hooks(tmp_path):
    names = [*Hooks.__struct_fields__, "hooks", "store_usage", "admit_at_level"]
    attributes = {prefix + name: "its own" for name in names for prefix in ("", "_")}

    async def scenario():
        async with cluster(tmp_path) as members:
            await members.form("a", state=type("Application", (Book,), attributes)())
            await members["a"].submit("entry")
            assert members["a"].status().store == {}

    run(scenario())
