"""A simulated cluster whose members run different versions, and the checks of its history."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from itertools import count
from typing import Any

from clusterconsensus.errors import (
    ApplyError,
    BrokenInvariantError,
    ParticipantClosedError,
    ReplayError,
)
from clusterconsensus.participant import Participant
from clusterconsensus.runtime.status import Status
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.report.trace import Trace
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.simulation.world.loop import World
from clusterconsensus.simulation.world.network import Network
from clusterconsensus.verification.deploys.process import Process
from clusterconsensus.verification.deploys.versions import FIRST, Ledger, Switched

UNCONFIRMED = "no copy confirms"
"""Part of the warning of a master that may have recomputed acknowledged results."""

Outcome = tuple[int, int]
"""The token and the balance that a booking returned."""


def expect(holds: object, rule: str, text: str) -> None:
    """Raise ``BrokenError`` unless a condition holds."""
    if not holds:
        raise BrokenError(rule, text)


class Deployment(logging.Handler):
    """The members, the bookings that they have acknowledged, and the warnings that they log."""

    def __init__(self, seed: int, names: str = "abc") -> None:
        super().__init__(logging.WARNING)
        self.world = world = World(seed)
        self.rng = world.chance("deploys")
        self.network = Network(world, world.chance("network"), Trace(None, lambda: world.now))
        self.processes = {
            name: Process(world, self.network, names, name, Disk(), FIRST) for name in names
        }
        self.last_started = dict.fromkeys(names, FIRST)
        """The version that last started on each member."""
        self.acknowledged: dict[int, Outcome] = {}
        self.cents: dict[int, int] = {}
        """The default of each booking's caller."""
        self.rejected: list[ApplyError] = []
        self.is_excused = False
        """Whether a master has warned that it may have recomputed results, after a crash."""
        self.may_crash = False
        self.warnings: list[str] = []
        self._divergences = 0
        self._numbers = count(1)

    @property
    def divergences(self) -> int:
        """How often any member has diverged, in any of its processes."""
        return self._divergences + sum(self.status(name).divergences for name in self.processes)

    def emit(self, record: logging.LogRecord) -> None:
        """Collect a warning of a member."""
        self.warnings.append(record.getMessage())
        self.is_excused |= self.may_crash and UNCONFIRMED in self.warnings[-1]

    def run(self, scenario: Callable[[Deployment], Coroutine[Any, Any, None]]) -> None:
        """Form the cluster, run a scenario, and check the state of every member."""

        async def main() -> None:
            for process in self.processes.values():
                await process.run(Participant.start)
            await asyncio.sleep(5)
            await scenario(self)
            await self.check()

        logger = logging.getLogger("clusterconsensus.runtime")
        logger.addHandler(self)
        try:
            self.world.run(main(), until=7200)
        except ExceptionGroup as errors:  # of concurrent callers
            raise errors.exceptions[0] from None
        finally:
            logger.removeHandler(self)
            for process in self.processes.values():
                process.crash()
            self.world.close()

    # -- operators

    async def stop(self, name: str) -> None:
        """Close a member cleanly."""
        process = self.processes[name]
        await process.run(Participant.aclose)
        process.crash(power_share=0)

    async def start(self, name: str, version: type[Ledger], *, crashes: bool = False) -> Any:
        """Kill a member if it runs, start it with a version, and return the error, if any."""
        with suppress(ParticipantClosedError):  # it never started
            self._divergences += self.status(name).divergences
        process = self.processes[name] = self.processes[name].successor(version)
        if crashes:
            process.crash_soon()
        error = await process.run(Participant.start)
        expect(error is None or isinstance(error, ReplayError), "V6", f"{name} failed: {error!r}")
        if error is None and not process.ended.done():
            self.last_started[name] = version
        return error

    async def deploy(self, names: str, version: type[Ledger]) -> None:
        """Restart members cleanly, one at a time, with a version that must start."""
        for name in names:
            await self.stop(name)
            error = await self.start(name, version)
            expect(error is None, "V6", f"{name} refuses {version.__name__}: {error}")

    async def lead(self, name: str) -> None:
        """Make a member the master, once restarted members have joined."""
        await asyncio.sleep(1)
        error = await self.processes[name].run(lambda member: member.transfer_master(name))
        expect(error is None, "E11", f"{name} did not become master: {error}")

    # -- callers

    async def book(self, name: str, *, is_checked: bool = True) -> None:
        """Make a booking through a member, and if checked look for it through any member."""
        process, number = self.processes[name], next(self._numbers)
        method = "enter" if issubclass(process.version, Switched) else "book"
        self.cents[number] = 2 if process.version.__name__ == "Compatible" else 1
        result = await process.run(lambda member: member.submit([method, [number], {}], timeout=3))
        expect(not isinstance(result, BrokenInvariantError), "V2", f"{name}: {result!r}")
        if isinstance(result, ApplyError):
            self.rejected.append(result)
        if not isinstance(result, list):
            return
        self.acknowledged[number] = outcome = (result[0], result[1])
        if not is_checked:
            return
        reader = self.rng.choice(list(self.processes))
        found = await self.processes[reader].run(
            lambda member: member.read(lambda ledger: _outcomes(ledger).get(number, ()), timeout=1)
        )
        is_right = found == outcome or not isinstance(found, tuple) or self.is_excused
        expect(is_right, "V1", f"{reader} served {found} for booking {number}, not {outcome}")

    # -- checks

    def status(self, name: str) -> Status:
        """Return the status of a member's latest process."""
        return self.processes[name].member.status()

    async def states(self, timeout: float = 10) -> dict[str, Ledger]:
        """Return the state of each member that serves reads."""
        found = await asyncio.gather(
            *(
                process.run(lambda member: member.read(lambda ledger: ledger, timeout=timeout))
                for process in self.processes.values()
            )
        )
        pairs = zip(self.processes, found, strict=True)
        return {name: state for name, state in pairs if isinstance(state, Ledger)}

    async def check(self) -> None:
        """Check that all members serve one state, with each acknowledged booking exactly once."""
        states = await self.states()
        for name in self.processes:
            why = "" if name in states else self.status(name).divergence
            expect(name in states, "V5", f"{name} does not serve: {why}")
            state, booked = states[name], _outcomes(states[name])
            expect(len(booked) == len(state.bookings), "I-15", f"{name} applied a call twice")
            expect(self.acknowledged.keys() <= booked.keys(), "I-21", f"{name} lost a call")
            replaced = [key for key, each in self.acknowledged.items() if booked[key] != each]
            expect(not replaced or self.is_excused, "V4", f"{name} replaced the results {replaced}")
            tokens = [token for token, _ in booked.values()]
            expect(tokens == sorted(set(tokens)), "R11", "tokens do not increase")
            first = next(iter(states.values()))
            expect(vars(state) == vars(first) or _is_mixed(states), "V3", f"{name} differs")


def _outcomes(ledger: Ledger) -> dict[int, Outcome]:
    return {each.number: (each.token, each.balance) for each in ledger.bookings}


def _is_mixed(states: dict[str, Ledger]) -> bool:
    return len(set(map(type, states.values()))) > 1
