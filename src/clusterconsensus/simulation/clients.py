"""The clients of a simulated cluster, which make calls, time out, retry and record the outcomes.

A client outlives the member that it calls, so if that member crashes, the outcome is unknown. The
client then continues under a new name, because the old call may still take effect and stays pending
in the history. If the member is still running, the client may retry a call with an unknown outcome
in the same session.

Some clients call a machine's participant directly, like an embedding program. External clients use
the real ``Client`` (see ``external_clients``).
"""

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, Literal

import msgspec

from clusterconsensus.errors import (
    ApplyError,
    ConsensusError,
    InvalidChangeError,
    Outcome,
    OutcomeUnknownError,
    ReadFailedError,
)
from clusterconsensus.participant import Participant
from clusterconsensus.simulation.checkers.history import History, Operation
from clusterconsensus.simulation.checkers.instrumented_state import RAISES, InstrumentedState
from clusterconsensus.simulation.class_lines import LineClient
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.external_clients import ExternalClient, operation_asked
from clusterconsensus.simulation.faults.plan import Plan
from clusterconsensus.simulation.machine import GoneError, Machine
from clusterconsensus.simulation.workloads import Workload

Mode = Literal["linearizable", "lease", "local"]
type Asking = Callable[[Participant[Any]], Awaitable[Any]]

CLOCK_NOISE_SECONDS = 1e-6
"""Tolerance for rounding errors in differences of times."""
OUTSIDE_BURST = 5
"""The maximum number of concurrent calls of an external client."""
HAS_LINES = 0.25
"""The probability that an external program calls as the client of a class does, on lines."""

SWITCHES_MEMBER = 0.3
"""The probability of picking a new member for the next call."""

RETRIES = 0.5
"""The probability of retrying after an unknown outcome."""


class Clients:
    """All clients of one cluster.

    Arguments:
        cluster: The cluster to call.
        workload: The source of calls.
        plan: The run's plan, which has the clients' pauses, timeouts and bursts.
    """

    def __init__(self, cluster: Cluster, workload: Workload, plan: Plan) -> None:
        self.cluster = cluster
        self.workload = workload
        self.plan = plan
        self.history = History()
        self._stopped = False
        self._tasks: list[asyncio.Task[None]] = []
        self._outside: set[int] = set()
        """The operations of external clients."""
        self._shown: dict[int, int] = {}
        self._acknowledged: list[tuple[float, int]] = []
        """Each increase in the number of acknowledged changes, as time and count."""
        self.clocks_may_stop = "freeze" in plan.faults
        """Whether clocks may stop, in which case members cannot bound their staleness."""

        self.outlive = "restore" in plan.faults
        """Whether external clients stay open after the run, for the restore scenario."""
        self.left: list[ExternalClient] = []
        """The external clients that stayed open."""

    def start(self, count: int, outside: int = 0) -> None:
        """Start ``count`` clients, ``outside`` of which are external."""
        for number in range(count):
            rng = Random(f"{self.cluster.world.seed}/client {number}")
            if number < outside:
                client = self._live_outside(f"o{number + 1}", rng)
            else:
                client = self._live(f"c{number + 1}", rng)
            self._tasks.append(asyncio.get_running_loop().create_task(client))

    def stop(self) -> None:
        """Stop making new calls."""
        self._stopped = True

    async def ended(self) -> None:
        """Wait until every client has finished its last call."""
        for task in self._tasks:
            await task

    async def _live(self, name: str, rng: Random) -> None:
        plan, generation = self.plan, 1
        home = None
        await asyncio.sleep(rng.random() * plan.pause_seconds)
        while not self._stopped:
            machines = list(self.cluster.machines.values())
            if home is None or rng.random() < SWITCHES_MEMBER:
                home = machines[rng.randrange(len(machines))]
            count = 1 if rng.random() < 0.7 else plan.burst
            calls = [
                self.call(f"{name}.{generation}" if generation > 1 else name, home, rng, index)
                for index in range(count)
            ]
            outcomes = list(await asyncio.gather(*calls))
            for operation in tuple(outcomes):
                if operation.outcome == "unknown" and rng.random() < self.cluster.insists:
                    # Resend it as a new call, as applications do. It may take effect twice.
                    machine = machines[rng.randrange(len(machines))]
                    call = operation.call
                    again = self.call(f"{name}.{generation}'", machine, rng, 0, call)
                    outcomes.append(await again)
                    self.cluster.sometimes["also sent to another member"] += 1
            if any(operation.outcome == "unknown" for operation in outcomes):
                generation += 1
                home = None
            await asyncio.sleep(rng.random() * 2 * plan.pause_seconds)

    async def _live_outside(self, name: str, rng: Random) -> None:
        """Run an external program, which occasionally restarts with a new client."""
        plan, generation = self.plan, 1
        has_lines = self.cluster.world.chance(f"lines of {name}").random() < HAS_LINES
        kind = LineClient if has_lines else ExternalClient
        client = kind(self.cluster, name, rng)
        await asyncio.sleep(rng.random() * plan.pause_seconds)
        while not self._stopped:
            count = 1 if rng.random() < 0.7 else min(plan.burst, OUTSIDE_BURST)
            shown = f"{name}.{generation}" if generation > 1 else name
            calls = [self.call_outside(shown, client, rng, index) for index in range(count)]
            await asyncio.gather(*calls)
            if rng.random() < (0.02 if has_lines else 0.1):  # a line opens only after several calls
                generation += 1
                if rng.random() < 0.5:
                    await client.aclose()
                client = kind(self.cluster, name, rng)
            await asyncio.sleep(rng.random() * 2 * plan.pause_seconds)
        if self.outlive:
            self.left.append(client)
        else:
            await client.aclose()

    async def call_outside(
        self, name: str, client: ExternalClient, rng: Random, index: int = 0
    ) -> Operation:
        """Make one call through an external client, and record the outcome."""
        call = self.workload.next(rng)
        if not _survives_json(call):
            return await self.call(
                name, self.cluster.machines[client.failover.address], rng, index, call
            )
        timeout_seconds = client.choose_timeout(self.plan.patience_seconds, rng.random())
        retries = rng.random() < RETRIES
        lease = rng.random() < 0.5 and self.cluster.uses_leases
        shown = name if index == 0 else f"{name}/{index}"
        operation = self.begin(shown, self.cluster.machines[client.failover.address], call)
        self._outside.add(operation.number)
        if self.workload.is_read(call):
            consistency: Mode = "lease" if lease else "linearizable"
            answer = client.read(call, consistency=consistency, timeout=timeout_seconds)
        else:
            answer = self._submit_outside(operation, client, timeout_seconds, retries)
        await self.settle(operation, answer)
        self.cluster.sometimes[f"call from outside {operation.outcome}"] += 1
        return operation

    async def _submit_outside(
        self, operation: Operation, client: ExternalClient, timeout_seconds: float, retries: bool
    ) -> Any:
        operation_asked.set(operation.number)
        try:
            return await client.submit(operation.call, timeout=timeout_seconds)
        except OutcomeUnknownError as error:
            client.unknown = (operation, error)
            if error.request is None or not retries:
                raise
            result = await client.retry(error, timeout=2 * timeout_seconds)
            self.cluster.sometimes["unknown outcome learnt from outside"] += 1
            return result

    async def call(
        self, name: str, machine: Machine, rng: Random, index: int = 0, again: Any = None
    ) -> Operation:
        """Make one call on a member, and record the outcome. ``again`` is a call to repeat instead
        of a random one.
        """
        workload = self.workload
        call = workload.next(rng) if again is None else again
        reads = workload.is_read(call)
        mode = self._mode(rng) if reads else "linearizable"
        timeout_seconds = self.plan.patience_seconds * (0.2 + 1.6 * rng.random())
        retries = rng.random() < RETRIES
        client = name if index == 0 else f"{name}/{index}"
        if mode == "local":
            return await self._read_locally(client, machine, call, timeout_seconds, rng)
        operation = self.begin(client, machine, call)
        if reads:
            await self.settle(
                operation, machine.ask(self._read(operation, machine, timeout_seconds, mode))
            )
        else:
            submit = self.submit(operation, machine, timeout_seconds, retries)
            await self.settle(operation, machine.ask(submit))
        return operation

    def _mode(self, rng: Random) -> Mode:
        """Pick the consistency level of a read."""
        draw = rng.random()
        if draw < 0.15:
            return "local"
        return "lease" if draw < 0.6 and self.cluster.uses_leases else "linearizable"

    async def _read_locally(
        self, client: str, machine: Machine, call: Any, timeout_seconds: float, rng: Random
    ) -> Operation:
        """Make a local read with bounded staleness. It is not linearizable, so it is checked here
        and left out of the history.
        """
        cluster, workload = self.cluster, self.workload
        timeout = cluster.settings.election_timeout_seconds
        stale = rng.choice((0.2, 1.0, 3.0)) * timeout
        operation = Operation(0, client, call, cluster.world.now, 0)
        # The member measures staleness on its own clock, which may be slow or have stopped.
        slowest = min(0.7, machine.clock.rate)
        until = cluster.world.now - stale / slowest - 0.1 * timeout
        index = bisect_left(self._acknowledged, (until, 0)) - 1
        floor = self._acknowledged[index][1] if index >= 0 else 0
        checked = not self.clocks_may_stop or cluster.uses_leases
        seen: list[int] = []

        async def read(participant: Participant[Any]) -> Any:
            def query(instrumented: InstrumentedState) -> Any:
                seen.append(instrumented.applied)
                self._check_staleness(machine, participant, instrumented)
                return workload.query(instrumented.state, call)

            return await participant.read(
                query, consistency="local", max_staleness_seconds=stale, timeout=timeout_seconds
            )

        try:
            await machine.ask(read)
        except GoneError, ConsensusError:
            operation.outcome = "not applied"
            return operation
        operation.outcome = "ok"
        cluster.sometimes["local read"] += 1
        if checked and seen[0] < floor:
            cluster.ghost.fail(
                "L4",
                f"{machine} served a read with at most {stale:g} s of staleness from {seen[0]} "
                f"changes, but {floor} were acknowledged before that bound",
            )
        return operation

    def _check_staleness(
        self, machine: Machine, participant: Participant[Any], instrumented: InstrumentedState
    ) -> None:
        """Check that a member is no staler than its status reports."""
        age, clock = participant.status().staleness_seconds, machine.clock
        if age is None:
            return
        since = self.cluster.world.now - age / clock.rate
        if since < clock.steady_since:
            return
        index = bisect_left(self._acknowledged, (since - CLOCK_NOISE_SECONDS, 0)) - 1
        if index >= 0 and instrumented.applied < self._acknowledged[index][1]:
            self.cluster.ghost.fail(
                "L4",
                f"{machine} reports {age:g} s staleness at {instrumented.applied} changes, but "
                f"{self._acknowledged[index][1]} were acknowledged before then",
            )

    def draw_change(self, rng: Random) -> Any:
        """Draw a call of the workload that is not a read."""
        for _ in range(100):
            call = self.workload.next(rng)
            if not self.workload.is_read(call):
                break
        return call

    async def last_change(self, machine: Machine, seconds: float, rng: Random) -> Operation:
        """Submit one change without retries, to check that a member serves."""
        operation = self.begin("last", machine, self.draw_change(rng))
        await self.settle(operation, machine.ask(self.submit(operation, machine, seconds, False)))
        return operation

    def begin(self, client: str, machine: Machine, call: Any) -> Operation:
        now = self.cluster.world.now
        operation = self.history.begin(client, call, now)
        recorder = self.cluster.recorder
        if recorder is not None:
            self._shown[operation.number] = recorder.invoked(
                now, client, machine.id, _describe_call(call), operation.number
            )
        return operation

    def _end(self, operation: Operation, outcome: Any, result: Any = None) -> None:
        now = self.cluster.world.now
        self.history.end(operation, now, outcome, result)
        self.cluster.trace.note(now, f"#{operation.number} {outcome}")
        self.cluster.sometimes[f"call {outcome}"] += 1
        recorder = self.cluster.recorder
        if recorder is not None:
            shown = self._shown[operation.number]
            recorder.returned(shown, now, outcome, repr(result) if outcome == "ok" else "")

    def mark_wrong(self, number: int) -> None:
        """Mark an operation in the recording as evidence of the violation."""
        recorder = self.cluster.recorder
        if recorder is not None and number in self._shown:
            recorder.is_wrong(self._shown[number])

    async def settle(self, operation: Operation, answer: Awaitable[Any]) -> None:
        """Wait for a call's response, then record and check the outcome."""
        checker = self.cluster.ghost
        reads = self.workload.is_read(operation.call)
        try:
            result = await answer
        except GoneError as error:
            # The process was down or died. A change that it received may still commit.
            self._end(operation, "unknown" if error.asked and not reads else "not applied")
        except ApplyError as error:
            self._end(operation, "ok", ("raises", error.kind))
            checker.on_answer(operation.number, None)
        except OutcomeUnknownError:
            self._end(operation, "unknown")
        except ReadFailedError, InvalidChangeError:
            self._end(operation, "not applied")
        except ConsensusError as error:
            if error.outcome is Outcome.NOT_APPLIED:
                self._end(operation, "not applied")
            else:
                self._end(operation, "unknown")
        else:
            self._end(operation, "ok", result)  # first, so that a report shows a wrong response
            if not reads:
                checker.on_answer(operation.number, self.encoded(operation, result))
                self._acknowledge(checker.places[operation.number] + 1)
        if not reads:
            if operation.outcome == "not applied":
                checker.on_refusal(operation.number)
            index = checker.places.get(operation.number)
            operation.place = None if index is None else float(index)

    def _acknowledge(self, count: int) -> None:
        """Record that the first ``count`` changes have been acknowledged."""
        highest = self._acknowledged[-1][1] if self._acknowledged else 0
        if count > highest:
            self._acknowledged.append((self.cluster.world.now, count))

    def encoded(self, operation: Operation, result: Any) -> bytes | None:
        """Return the encoded result for comparison, or None if its caller cannot get it exactly."""
        checker = self.cluster.ghost
        codec = self.cluster.codec
        try:
            if operation.number in self._outside:
                logged = checker.results[checker.places[operation.number]] or RAISES
                if not (logged.startswith(RAISES) or _survives_json(codec.decode_result(logged))):
                    return None
            return codec.encode_result(result)
        except Exception:
            return None

    def _read(
        self, operation: Operation, machine: Machine, timeout_seconds: float, mode: Mode
    ) -> Asking:
        """Return a function that performs a read, for ``Machine.ask``."""
        workload, cluster = self.workload, self.cluster

        async def read(participant: Participant[Any]) -> Any:
            began = cluster.world.now

            def query(instrumented: InstrumentedState) -> Any:
                operation.place = instrumented.applied - 0.5
                self._check_staleness(machine, participant, instrumented)
                return workload.query(instrumented.state, operation.call)

            result = await participant.read(query, consistency=mode, timeout=timeout_seconds)
            if mode == "lease":
                cluster.sometimes["lease read"] += 1
                # Virtual time passes only if the read needed a message.
                alone = participant.is_master and cluster.world.now == began
                cluster.sometimes["lease read served"] += alone
            return result

        return read

    def submit(
        self, operation: Operation, machine: Machine, timeout_seconds: float, retries: bool
    ) -> Asking:
        """Return a function that submits a change, for ``Machine.ask``. With ``retries`` it
        retries an unknown outcome once, in the same session.
        """
        sometimes, instrumented = self.cluster.sometimes, machine.witness
        retry_seconds = self.cluster.settings.retry_seconds

        async def submit(participant: Participant[Any]) -> Any:
            if instrumented is not None:
                instrumented.call(operation.number)
            try:
                return await participant.submit(operation.call, timeout=timeout_seconds)
            except OutcomeUnknownError as error:
                sometimes["outcome unknown"] += 1
                if error.request is None or not retries:
                    raise
                if operation.number % 3 == 0:
                    # Wait, so that the member's short-lived records of the request expire.
                    await asyncio.sleep(1.5 * retry_seconds)
                result = await participant.retry(error, timeout=2 * timeout_seconds)
                sometimes["unknown outcome learnt by asking again"] += 1
                return result

        return submit


def _survives_json(value: Any) -> bool:
    """Return whether a value arrives as it was sent, except that tuples become lists."""
    try:
        return bool(
            msgspec.json.decode(msgspec.json.encode(value))
            == msgspec.msgpack.decode(msgspec.msgpack.encode(value))
        )
    except TypeError, ValueError, OverflowError, msgspec.MsgspecError:
        return False


def _describe_call(call: Any) -> str:
    if isinstance(call, tuple) and call and isinstance(call[0], str):
        return f"{call[0]}({', '.join(map(repr, call[1:]))})"
    return repr(call)
