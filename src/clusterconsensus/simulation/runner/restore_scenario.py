"""A scenario in which a cluster is destroyed and restored while its clients keep running (X6).

The backup contains only some of the clients' sessions, and some of their changes have unknown
outcomes. New clients connect too. No client may receive the result of another client's change, or
an acknowledgement of a change that was not applied.
"""

import asyncio
from collections.abc import Awaitable

from clusterconsensus.consensus.types import FIRST_SECRET_NUMBER, EntryKind
from clusterconsensus.errors import ApplyError, ConsensusError, Outcome
from clusterconsensus.simulation.checkers.member_view import decode_configuration
from clusterconsensus.simulation.clients import Clients
from clusterconsensus.simulation.cluster import Cluster, LivenessError
from clusterconsensus.simulation.external_clients import ExternalClient, operation_asked
from clusterconsensus.simulation.incarnation import DIRECTORY
from clusterconsensus.simulation.machine import Machine
from clusterconsensus.simulation.world.content import Image
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.storage.backup import save
from clusterconsensus.storage.disaster_recovery import restore
from clusterconsensus.storage.offline import directory_history
from clusterconsensus.storage.token_floor import TokenJump

BACKUP = "/backup"
VISITORS = 6
"""The number of clients that connect right after the backup, and again after the restore."""
START_SECONDS = 30.0


class RestoreScenario:
    """The scenario that replaces a cluster with one restored from its backup.

    Arguments:
        old: The cluster to destroy. It must be idle.
        clients: Its clients. The external ones continue with the new cluster.
    """

    def __init__(self, old: Cluster, clients: Clients) -> None:
        self._old = old
        self._clients = clients
        self._rng = old.world.chance("restoring")
        self._new = Cluster(
            old.world,
            old.make_state,
            old.settings,
            old.codec,
            network=old.network,
            version=old.version,
        )
        self._new.uses_leases = old.uses_leases
        self._new.trace = old.trace

    async def run(self) -> None:
        """Run the scenario.

        Raises:
            BrokenError: a rule was violated.
            LivenessError: the restored cluster elected no master.
        """
        old, new, rng = self._old, self._new, self._rng
        backup = self._back_up()
        self._clients.left += self._visitors(old, "v")
        in_flight = [
            asyncio.ensure_future(self._clients.call_outside(f"{index} late", client, rng))
            for index, client in enumerate(self._clients.left)
        ]
        await asyncio.sleep(rng.choice((0.002, 0.01, 0.5)))
        for machine in old.machines.values():
            machine.is_lost = True
            machine.kill()
        old.did("the cluster is destroyed, and a new one is restored from the backup")
        await asyncio.gather(*in_flight)
        try:
            await self._begin(backup)
            await self._run_clients()
        finally:
            new.end()

    def _back_up(self) -> bytes:
        """Take a backup of a running voter."""
        machine = self._rng.choice(self._old.sound_voters())
        disk = Disk(machine.disk.snapshot_image())
        save(disk, DIRECTORY, BACKUP)
        return disk.read(BACKUP)

    def _visitors(self, cluster: Cluster, name: str) -> list[ExternalClient]:
        return [
            ExternalClient(cluster, f"{name}{number}", self._old.world.chance(f"{name} {number}"))
            for number in range(VISITORS)
        ]

    async def _begin(self, backup: bytes) -> None:
        new = self._new
        for machine_id in self._old.machines:
            new.add_machine(machine_id)
        machine = self._rng.choice(list(new.machines.values()))
        machine.disk.restore_image(Image(files={BACKUP: backup}))
        made = restore(
            machine.disk,
            BACKUP,
            DIRECTORY,
            cluster="simulated",
            member=machine.member,
            cluster_id=f"{self._rng.getrandbits(128):032x}",
            disk_id=f"{self._rng.getrandbits(128):032x}",
            segment_bytes=new.settings.segment_bytes,
            jump=TokenJump(now=0.0),  # uses the time of the backup, which is virtual
        )
        self._remember(machine, made.last_seq)
        machine.start()
        if not await new.until(lambda: new.masters, START_SECONDS):
            raise LivenessError(f"the restored cluster has no master: {machine.reason}")

    def _remember(self, machine: Machine, last_seq: int) -> None:
        """Give the new cluster's checker the entries in the backup, and the restore's own entry."""
        old, new = self._old.ghost, self._new.ghost
        *_, jump, last = directory_history(machine.disk, DIRECTORY).entries()
        new.runs.calls.update(old.runs.calls)
        new.runs.erasures.update(old.runs.erasures)
        added = {jump.seq: jump, last.seq: last}
        for seq in range(1, last_seq + 1):
            entry = added.get(seq) or old.chosen[seq]
            new.chosen[seq] = entry
            new.on_chosen(entry)
            if entry.kind == EntryKind.CONFIG:
                new.configurations.append((seq, decode_configuration(entry.payload)))
        new.results[:] = old.results[: len(new.order)]
        new.refused = set(old.refused)

    async def _run_clients(self) -> None:
        """Run old and new clients concurrently, while old ones retry their unknown outcomes."""
        clients, new, rng = self._clients, self._new, self._rng
        clients.cluster = new
        self._check_sessions()
        calls: list[Awaitable[object]] = []
        for client in clients.left:
            client.line.simulated = new
            client.failover.cluster.id = ""  # like a client that does not check it
            # After a successful retry, the client would return the old cluster's cached result.
            if client.unknown is not None and client.unknown[0].outcome == "unknown":
                calls.append(self._ask_again(client))
        all_clients = [*clients.left, *self._visitors(new, "w")]
        rng.shuffle(all_clients)
        for _ in range(3):
            calls += [
                clients.call_outside(f"{index} later", client, rng)
                for index, client in enumerate(all_clients)
            ]
            await asyncio.gather(*calls)
            calls.clear()
        new.ghost.sometimes["restored"] += 1
        self._old.sometimes.update(new.sometimes)

    def _check_sessions(self) -> None:
        """Check that the new cluster rejects the secret session numbers of the old one (X6)."""
        (machine, *_) = self._new.masters
        driver = machine.participant and machine.participant.client_access.driver()
        for client in self._clients.left:
            number = client.session.id
            if driver and number >= FIRST_SECRET_NUMBER and driver.client_sessions.find(number):
                text = f"{machine} accepted session {number}, which was opened in another cluster"
                self._new.ghost.fail("X6", text)

    async def _ask_again(self, client: ExternalClient) -> None:
        """Retry a client's change with an unknown outcome, and check the response."""
        assert client.unknown is not None
        operation, error = client.unknown
        checker, number = self._new.ghost, operation.number
        operation_asked.set(number)
        try:
            result = await client.retry(error, timeout=self._new.settings.read_timeout_seconds)
        except ApplyError:
            checker.on_answer(number, None)
        except ConsensusError as found:
            if found.outcome is Outcome.NOT_APPLIED:
                checker.on_refusal(number)
        else:
            checker.on_answer(number, self._clients.encoded(operation, result))
