"""The calls and the deploys of a ``Chain``, and the checks of its results."""

from random import Random
from typing import Any

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.machine.cells.engine import Engine
from clusterconsensus.runtime.duties.outbox_handler import OutboxHandler
from clusterconsensus.simulation.checkers.history import Operation, describe
from clusterconsensus.simulation.checkers.instrumented_state import HEAD_BYTES, RAISES, operation_of
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.checkers.state_invariants import ClusterChecker
from clusterconsensus.simulation.workloads import OwnWorkload
from clusterconsensus.verification.runs.classes import SLOTS, Chain, Edited, Second, Unsteady

_CODEC = MsgpackCodec()


def _draw(rng: Random) -> Any:
    name = rng.choices(("head", "write", "send", "refuse", "fail"), (20, 60, 10, 7, 3))[0]
    size = rng.choices((8, 1_000, 5_000, 24_000), (70, 15, 12, 3))[0]
    return [name, [rng.randrange(SLOTS), size] if name == "write" else [], {}]


class ChainWorkload(OwnWorkload):
    """One seed's workload: a deterministic class, a nondeterministic one, or mixed versions."""

    def __init__(self, seed: int) -> None:
        handler = OutboxHandler(Chain.sent, lambda key, stamp: stamp)
        super().__init__(self._deploy, _draw, outbox_handlers=[handler])
        self._rng = Random(f"{seed}/classes")
        self._classes = ([Chain], [Unsteady], [Unsteady, Edited])[seed % 3]
        self._calls_until_upgrade = self._rng.randrange(200)

    def _deploy(self) -> Chain:
        """Return the state of a starting process. An upgrade is never rolled back."""
        is_upgraded = len(self._classes) > 1 and self._calls_until_upgrade < 0
        return Second() if is_upgraded else self._rng.choice(self._classes)()

    def next(self, chance: Random) -> Any:
        self._calls_until_upgrade -= 1
        return super().next(chance)

    def is_read(self, call: Any) -> bool:
        return bool(call[0] == "head")

    def query(self, state: Any, call: Any) -> Any:
        return state.head()

    def check_log(self, checker: ClusterChecker, operations: list[Operation]) -> None:
        """See ``ChecksLog``."""
        heads = [(0, 0)]
        """The last link after each number of changes."""
        for (seq, _, data), result in zip(checker.order, checker.results, strict=True):
            assert result is not None
            link = None if result.startswith(RAISES) else _CODEC.decode_result(result)
            if link and (link[0] - 1, link[1]) != heads[-1]:
                text = f"the link {link} at {seq} does not follow {heads[-1]}"
                raise BrokenError("O1", text, operation_of(data))
            heads.append((link[0], link[2]) if link else heads[-1])
        self._check_reads(heads, operations)
        if self._classes == [Chain]:
            self._check_rerun(checker)

    def _check_reads(self, heads: list[tuple[int, int]], operations: list[Operation]) -> None:
        """Check that each read saw a committed link, and none before an acknowledged one."""
        done = [each for each in operations if each.outcome == "ok" and each.result[0] != "raises"]
        for read in (each for each in done if self.is_read(each.call)):
            if tuple(read.result) not in heads:
                raise BrokenError("O2", f"{describe(read)} saw no committed state", read.number)
            for other in done:
                if other.returned_step < read.invoked_step and other.result[0] > read.result[0]:
                    text = f"{describe(read)} missed {describe(other)}"
                    raise BrokenError("I-16", text, read.number, other.number)

    def _check_rerun(self, checker: ClusterChecker) -> None:
        """Check that the calls, run in log order on one state, give the logged results."""
        engine = Engine(Chain())
        for ordinal, logged in enumerate(checker.results):
            data, context = checker.change(ordinal)
            outcome = engine.execute(data[HEAD_BYTES:], context).outcome
            if isinstance(outcome, Exception):
                outcome = RAISES + type(outcome).__name__.encode()
            if outcome != logged:
                text = f"change {ordinal + 1} returned {logged!r}, but {outcome!r} in log order"
                raise BrokenError("O1", text, operation_of(data))
