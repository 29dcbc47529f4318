"""The phase in which all faults have ended, except that a minority of the voters stays down.

A cluster can run like that for days, so everything must work: every remaining member serves changes
and reads at the full feature level, and so does an external client that lists all members, even if
their responses are slow. The programs of a store workload continue, with their own checks.
"""

import asyncio
from random import Random

from clusterconsensus.errors import ConsensusError
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.simulation.clients import Clients
from clusterconsensus.simulation.cluster import Cluster, LivenessError
from clusterconsensus.simulation.external_clients import ExternalClient, operation_asked
from clusterconsensus.simulation.faults.processes import set_delay
from clusterconsensus.simulation.machine import GoneError, Machine
from clusterconsensus.simulation.workloads import PLAIN

CATCH_UP_SECONDS = 30.0
"""The time that the remaining members have to catch up."""
CALL_TIMEOUTS = 12
"""The election timeouts within which a call must succeed, including a client's failover."""
SLOW_TIMEOUTS = 2.2
"""The delay of a slow member, in election timeouts. It is too slow to be master."""
ATTEMPTS = 3
"""How often a client's call may fail, such as during a pending handover."""
ENOUGH_SESSIONS = 100
"""With fewer, the other clients evict a slow client's session between its requests."""
LASTS_SECONDS = 4.0
"""How long the phase continues after the calls, so that anything stuck becomes overdue."""


class Minority:
    """The voters that stay down, and the checks on the rest of their cluster."""

    def __init__(self, cluster: Cluster, rng: Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self.machines: list[Machine] = []

    def choose(self) -> None:
        """Choose as many voters as the cluster can spare. Call this before healing."""
        cluster = self._cluster
        voters = [cluster.machine_of(name) for name in cluster.voters() if name in cluster.lives]
        self._rng.shuffle(voters)
        if self._rng.random() < 0.7:
            voters.sort(key=lambda machine: not cluster.leads(machine) and machine.runs)
        for machine in voters:
            if cluster.may_stay_down([*self.machines, machine]):
                self.machines.append(machine)
                machine.stays_down = True

    def disable(self, election_seconds: float) -> None:
        """Stop or slow down those of the chosen machines that still run."""
        for machine in self.machines:
            how = self._rng.choice(("killed", "without power", "paused", "slow"))
            if machine.loop is None:
                how = "down"
            elif how == "killed":
                machine.kill()
            elif how == "without power":
                machine.crash()
            elif how == "paused":
                machine.loop.pause()
            else:
                set_delay(machine, SLOW_TIMEOUTS * election_seconds)
            self._cluster.did(f"{machine} stays {how}")

    def restore(self) -> None:
        """End the phase."""
        for machine in self.machines:
            machine.stays_down = False
            set_delay(machine, 0.0)
            machine.clock.resume()
            machine.start()
        self._cluster.network.heal()
        self._cluster.did("the minority returns")

    async def check(self, clients: Clients, election_seconds: float, extra_seconds: float) -> None:
        """Check the remaining members, of which one has already served a change.

        Arguments:
            extra_seconds: The time that snapshot transfers still need.

        Raises:
            LivenessError: a member or a client was not served.
        """
        cluster, seconds = self._cluster, CALL_TIMEOUTS * election_seconds
        if not await cluster.until(
            lambda: not self._describe_laggard(), CATCH_UP_SECONDS + extra_seconds
        ):
            self._fail(self._describe_laggard())
        for machine in self._remaining():
            if (
                not await self._is_served(clients, machine, seconds)
                and machine in self._remaining()
            ):
                self._fail(f"{machine} served no change and read within {seconds:g} s")
        if clients.workload.name in PLAIN and cluster.settings.max_sessions >= ENOUGH_SESSIONS:
            await self._check_client(clients, election_seconds)
        await asyncio.sleep(LASTS_SECONDS)
        cluster.sometimes["served without a minority"] += 1

    async def _is_served(self, clients: Clients, machine: Machine, seconds: float) -> bool:
        """Return whether a member applies a change and serves a read. Some changes are invalid."""
        world = self._cluster.world
        ends = world.now + seconds
        while (left := ends - world.now) > 0:
            operation = await clients.last_change(machine, left, self._rng)
            if operation.outcome == "ok":
                return await serves_read(machine, seconds)
            await asyncio.sleep(0.1)
        return False

    async def _check_client(self, clients: Clients, election_seconds: float) -> None:
        """Write through a new client that lists all machines, while all responses are slow.

        Once it has a session and a working member, twice the delay must be enough for a call.
        """
        cluster, delay = self._cluster, SLOW_TIMEOUTS * election_seconds
        client = ExternalClient(cluster, "last", self._rng)
        for machine in cluster.machines.values():
            machine.response_seconds = delay
        failover_seconds = (CALL_TIMEOUTS + 2 * len(cluster.machines)) * election_seconds
        for seconds in (failover_seconds, 2 * delay):
            for _ in range(ATTEMPTS):
                at = cluster.machines[client.failover.address]
                operation = clients.begin("last", at, clients.draw_change(self._rng))
                operation_asked.set(operation.number)
                await clients.settle(operation, client.submit(operation.call, timeout=seconds))
                if operation.outcome == "ok":
                    break
            else:
                self._fail(f"responses took {delay:g} s, but calls timed out after {seconds:g} s")
        for machine in cluster.machines.values():
            machine.response_seconds = 0.0
        await client.aclose()

    def _remaining(self) -> list[Machine]:
        return [each for each in self._cluster.sound_voters() if each not in self.machines]

    def _describe_laggard(self) -> str:
        """Describe a remaining member that lags or has a reduced feature level, or return ""."""
        masters = [each.life for each in self._cluster.masters if each not in self.machines]
        for machine in self._remaining():
            assert machine.participant is not None
            status = machine.participant.status()
            if not any(life and life.local.commit <= status.applied_sequence for life in masters):
                return f"{machine} has not caught up"
            if status.feature_level < FEATURE_LEVEL:
                return f"{machine} is at feature level {status.feature_level}"
        return ""

    def _fail(self, text: str) -> None:
        down = " ".join(machine.id for machine in self.machines)
        raise LivenessError(f"{text} while a minority stayed down ({down})")


async def serves_read(machine: Machine, seconds: float) -> bool:
    """Return whether a linearizable read on a member succeeds."""
    try:
        await machine.ask(lambda participant: participant.read(lambda _: None, timeout=seconds))
    except GoneError, ConsensusError:
        return False
    return True
