"""The examples' state machines pass the conformance suite, because users copy them."""

import base64
import io
import json
import random
import sys
from typing import Any

import pytest

from clusterconsensus import Context, Readable
from clusterconsensus.state import whole
from clusterconsensus.testing import StateSuite
from tests.harness.processes import ROOT
from tests.support.searches import IS_FULL, how_many

EXAMPLES = ROOT / "examples"
sys.path += [str(EXAMPLES), str(EXAMPLES / "state_machines")]

NAMES = ("turns", "map", "store", *(("counters", "flags") if IS_FULL else ()))
"""The last two import web frameworks, which costs a second in each of many processes."""


class Together:
    """Several small states combined, because each check starts processes and takes seconds. Each
    change names its state."""

    def __init__(self) -> None:
        from leader_cron import Turns
        from replicated_map import Map
        from store_state import Store

        self.states: dict[str, Any] = {"turns": Turns(), "map": Map(), "store": Store()}
        if IS_FULL:
            from counter_api import Counters
            from feature_flags import Flags

            self.states |= {"counters": Counters(), "flags": Flags()}

    def apply(self, change: Any, context: Context) -> Any:
        name, inner = change
        return self.states[name].apply(inner, context)

    def snapshot(self) -> bytes:
        snapshots = {name: whole(state.snapshot()) for name, state in self.states.items()}
        return json.dumps(
            {name: base64.b64encode(snapshot).decode() for name, snapshot in snapshots.items()}
        ).encode()

    def install(self, snapshot: Readable) -> None:
        for name, text in json.loads(snapshot.read()).items():
            self.states[name].install(io.BytesIO(base64.b64decode(text)))


def any_change(rng: random.Random) -> Any:
    key = rng.choice("abcde")
    match rng.choice(NAMES):
        case "flags" as name:
            change = [key, rng.choice([None, 0, 50, 100]), rng.choice([None, None, 0, 5])]
        case "map" as name:
            change = [key, rng.choice([None, "x", "y"])]
        case "store" as name:
            change = ["delete", key] if rng.random() < 0.3 else ["set", key, str(rng.random())]
        case name:
            change = [key, rng.randrange(50)]
    return [name, change]


@pytest.mark.search
@pytest.mark.slow
class TestStates(StateSuite):
    state = Together
    change = any_change
    seeds = how_many(1, 3)
