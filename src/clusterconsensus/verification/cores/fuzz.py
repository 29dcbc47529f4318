"""Random schedules for the consensus core. A seed determines the entire schedule.

The seed selects the faults and their rates. The schedule then takes up to 2,000 random steps,
biased towards harmful ones. Finally all faults are healed and the cluster must recover: a new
change is applied within five election timeouts, all members reach the same state, and no call
remains pending.

A disk is lost only if a majority of every active configuration keeps its data (``spares``), because
the protocol does not tolerate more.
"""

import math
import random
from collections.abc import Callable

import msgspec

from clusterconsensus.consensus import events
from clusterconsensus.consensus.messages import Action
from clusterconsensus.consensus.types import Configuration, EntryKind, Incarnation
from clusterconsensus.settings import Settings
from clusterconsensus.simulation.checkers.member_view import decode_configuration
from clusterconsensus.verification.cores.cluster import Cluster
from clusterconsensus.verification.cores.member import Member
from clusterconsensus.verification.cores.recorder import Packet

CHANGES = (Action.REMOVE, Action.PROMOTE, Action.DEMOTE, Action.PRIORITY, Action.ADD_LEARNER)

MEMBERSHIP_KINDS = ("changemember", "addmember")

SMALL = Settings(
    max_batch_bytes=300,
    max_staged_bytes=1_500,
    window_messages=3,
    window_bytes=1_000,
    log_cache_bytes=4_000,
    read_timeout_seconds=5.0,
    keep_log_entries=1,
    max_kept_log_entries=200,
    chunk_bytes=150,
)

WAIT_SECONDS = 5 * SMALL.election_timeout_seconds


class Schedule:
    """The random steps of one seed, followed by the check that the cluster recovers."""

    def __init__(self, seed: int, *, tells: bool = False) -> None:
        draw = random.Random(seed)
        settings = SMALL if draw.random() < 0.7 else Settings(read_timeout_seconds=5.0)
        self.by_lease = draw.random() < 0.3
        if self.by_lease:
            settings = msgspec.structs.replace(settings, lease_reads=True)
        self.random = draw
        self.cluster = Cluster(settings, draw.random)
        self.cluster.transcript.tells = tells
        self.cluster.found("abcde"[: draw.choice((1, 2, 3, 3, 3, 3, 4, 5, 5))])
        self.spare = list("def" if len(self.cluster.by_id) < 4 else "fg")
        self.delayed: list[tuple[str, Packet]] = []
        self.reorder = draw.choice((0.0, 0.0, 0.1, 0.5))
        self.loss = draw.choice((0.0, 0.0, 0.02, 0.2))
        self.repeat = draw.choice((0.0, 0.0, 0.05, 0.3))
        self.delay = draw.choice((0.0, 0.0, 0.02, 0.1))
        self.slow_disk = draw.random() < 0.6
        self.slow_apply = draw.random() < 0.3
        self.steps = draw.choice((300, 600, 1_200, 2_000))
        self.fault_rate = draw.choice((0.01, 0.03, 0.06, 0.15))
        self.demand = draw.choice((0.05, 0.1, 0.2))
        self.hurry = draw.choice((0.0, 0.02, 0.1))
        rare = draw.choice((0.0, 1.0, 1.0, 4.0))
        keeps = draw.choice((0.0, 2.0, 6.0))
        self.actions: list[tuple[Callable[[], None], float]] = [
            (self.give_up, 0.5),
            (self.settle, draw.choice((0.0, 0.5, 2.0))),
            (self.slow_down, 1.0),
            (self.crash, draw.choice((0.0, 0.4, 1.5))),
            (self.crash_at_persist, draw.choice((0.0, 0.4, 1.5))),
            (self.restart, 2.0),
            (self.cut, draw.choice((0.0, 0.5, 2.0))),
            (self.heal, draw.choice((0.5, 1.5))),
            (self.isolate_master, draw.choice((0.0, 0.4, 1.0))),
            (self.depose, draw.choice((0.0, 0.4, 1.0))),
            (self.one_accept_only, draw.choice((0.0, 0.5, 1.0))),
            (self.add, draw.choice((0.0, 1.0, 2.0))),
            (self.stand, draw.choice((0.0, 0.3, 1.5))),
            (self.disconnect, 0.3 * rare),
            (self.replay, (1.0 + rare) if self.delay else 0.0),
            (self.close_sessions, 0.05 * rare),
            (self.restart_all, 0.05 * rare),
            (self.snapshot, keeps),
            (self.snapshots_everywhere, 0.2 * keeps),
            (self.spoil, 0.2 * keeps),
            (self.damage, draw.choice((0.0, 0.3, 1.0))),
            (self.wipe, draw.choice((0.0, 0.0, 0.3))),
            (self.change_members, draw.choice((0.0, 0.0, 0.5, 1.5))),
            (self.transfer, draw.choice((0.0, 0.0, 0.5, 1.0))),
        ]
        self.change = 0

    def run(self) -> None:
        """Take all steps, heal the faults, and check that the cluster recovers."""
        actions = [action for action, _ in self.actions]
        weights = [weight for _, weight in self.actions]
        for number in range(self.steps):
            if self.random.random() < self.fault_rate:
                (action,) = self.random.choices(actions, weights)
                action()
            else:
                self.progress()
            if number % 50 == 0:
                self.check_deeply()
        self.heal_and_check()

    def check_deeply(self) -> None:
        for member in self.cluster.by_id.values():
            if member.is_up:
                self.cluster.ghost.check_deeply(member)

    def heal_and_check(self) -> None:
        cluster = self.cluster
        cluster.transcript.say("-- healing")
        cluster.network.cuts.clear()
        self.delayed.clear()
        for member in cluster.by_id.values():
            member.holds_disk = member.holds_apply = False
            member.crash_at_persist = 0
            if not member.is_up:
                self._forget_submits_to(member)
                cluster.restart(member)
            cluster.sync(member)
            cluster.apply(member)
        first = self.stable_member()
        (last_call,) = cluster.clients.submit(first, "n+1")
        began = cluster.now
        while not last_call.outcome or last_call.outcome == "session expired":
            if last_call.outcome or self.stable_member() is not first:
                first = self.stable_member()
                (last_call,) = cluster.clients.submit(first, "n+1")
            if cluster.now > began + WAIT_SECONDS:
                raise AssertionError(f"I-22: no change was applied within {WAIT_SECONDS} s")
            cluster.run(0.1)
            for member in cluster.by_id.values():
                cluster.clients.send_calls(member)
        for _ in range(100):
            cluster.run(0.1)
            for member in cluster.by_id.values():
                cluster.clients.send_calls(member)
            if self.replace_lost():
                continue
            if not self._unconverged():
                break
        else:
            raise AssertionError(f"I-22: the cluster did not converge: {self._unconverged()}")
        self._check_clients()

    def stable_member(self) -> Member:
        """Return a running member of the cluster, preferably one that is not being removed."""
        running = [
            self.cluster.members[name]
            for name in self.cluster.ghost.configurations[-1][1].everyone
            if self.cluster.members[name].is_up
        ]
        return next((member for member in running if self._belongs(member)), running[0])

    def _belongs(self, member: Member) -> bool:
        """Return whether the member is in the latest configuration of every running member."""
        return all(
            member.name in other.local.log.configuration.everyone
            for other in self.cluster.by_id.values()
            if other.is_up and other.local.log.configuration_seq > 1
        )

    def _unconverged(self) -> str:
        """Return why the cluster has not converged yet, or "" if it has."""
        cluster = self.cluster
        masters = [member for member in cluster.by_id.values() if member.serves]
        if len(masters) != 1:
            return f"the masters are {[member.id for member in masters]}"
        master = masters[0]
        configuration = master.local.log.configuration
        for seat in configuration.seats:
            member = cluster.members[seat.incarnation]
            machine = member.machine
            if member.client.calls:
                return f"the client of {member} waits for {list(member.client.calls)}"
            if machine.applied != master.local.log.last_seq:
                return f"{seat.id} has applied {machine.applied} of {master.local.log.last_seq}"
            if machine.checksum != master.machine.checksum:
                return f"{seat.id} has a different checksum than the master"
            if seat.promoting:
                return f"{seat.id} is not a voter yet"
            if member.local.recovering:
                return f"{seat.id} is still recovering"
        return ""

    def _check_clients(self) -> None:
        """Check that no call was executed twice, or after being reported as not applied (I-15)."""
        cluster = self.cluster
        machine = next(m for m in cluster.by_id.values() if m.serves).machine
        executed = {(session, number) for _, session, number, _ in machine.executed}
        if len(executed) != len(machine.executed):
            raise AssertionError("I-15: a request was executed twice")
        for member in cluster.by_id.values():
            client = member.client
            for call in client.ended.values():
                key = (client.session, call.number)
                if call.outcome == "not applied" and key in executed:
                    raise AssertionError(f"X4: {call} was applied")
        added = sum(text == "n+1" for *_, text in machine.executed)
        if machine.values.get("n", 0) != added:
            raise AssertionError(f"I-15: n is {machine.values.get('n', 0)} after {added} additions")
        if any(member.diverged for member in cluster.by_id.values()):
            raise AssertionError("I-13: a member was reported as diverged")

    # -- random actions

    def link(self) -> tuple[str, str] | None:
        full = [link for link, waiting in self.cluster.network.links.items() if waiting]
        return self.random.choice(full) if full else None

    def progress(self) -> None:
        """Take one normal step: a client call, delivery, sync or apply. If idle, advance time."""
        draw = self.random.random()
        cluster = self.cluster
        if draw < self.hurry:
            self.pass_time(self.random.choice((0.01, 0.1, 1.0)))
            return
        if draw > 1.0 - self.demand:
            self.random.choice((self.submit, self.submit, self.retry, self.read))()
            return
        link = self.link()
        if link is not None and draw < 0.6:
            for _ in range(self.random.choice((1, 1, 2, 5))):
                self.deliver(link)
            return
        member = self.member()
        if member is None:
            return
        if member.loads and self.random.random() < 0.5:
            member.inbox.append(member.loads.popleft())
        if member.inbox:
            cluster.turn(member)
        elif member.store.pending:
            cluster.sync(member, self.random.choice((1, 1, None)))
        elif member.machine.applied < member.asked_apply:
            cluster.apply(member)
        elif link is None:
            self.wait()

    def deliver(self, link: tuple[str, str]) -> None:
        waiting = self.cluster.network.links.get(link)
        if not waiting:
            return
        place = 0
        if self.random.random() < self.reorder:
            place = self.random.randrange(len(waiting))
        if self.random.random() < self.delay:
            self.delayed.append((link[1], waiting[place]))
            if self.random.random() < 0.5:
                waiting.pop(place)
                return
        if self.random.random() < self.loss:
            waiting.pop(place)
        else:
            self.cluster.deliver(*link, place, keep=self.random.random() < self.repeat)

    def wait(self) -> None:
        """Advance time to the next deadline, or slightly beyond."""
        deadlines = [
            member.running.deadline - member.clock_offset
            for member in self.cluster.by_id.values()
            if member.is_up
        ]
        self.pass_time(max(0.0, min(deadlines) - self.cluster.now))

    def pass_time(self, seconds: float) -> None:
        self.cluster.now += seconds + self.random.random() * 0.05
        for member_id in sorted(self.cluster.by_id):
            if self.random.random() < 0.9:
                self.cluster.tick_due(self.cluster.by_id[member_id])

    def slow_down(self) -> None:
        """Stall or resume the disk and the state machine of a random member."""
        member = self.member()
        if member is not None and self.slow_disk:
            member.holds_disk = self.random.random() < 0.6
        if member is not None and self.slow_apply:
            member.holds_apply = self.random.random() < 0.6

    def submit(self) -> None:
        member = self.member()
        if member is None or len(member.client.calls) > 20:
            return
        self.change += 1
        text = self.random.choice((f"x={self.change}", "n+1", "n+1", "oops!"))
        if self.random.random() < 0.1:
            text = f"{'long' * 60}={self.change}"
        self.cluster.clients.submit(member, text)
        if self.random.random() < 0.7:
            self.cluster.clients.send_calls(member)

    def retry(self) -> None:
        member = self.member()
        if member is not None:
            self.cluster.clients.send_calls(member)

    def give_up(self) -> None:
        member = self.member()
        if member is not None and member.client.calls:
            self.cluster.clients.give_up(member, self.random.choice(sorted(member.client.calls)))

    def read(self) -> None:
        member = self.member()
        if member is not None:
            self.cluster.clients.read(member, lease=self.by_lease and self.random.random() < 0.7)

    def settle(self) -> None:
        self.cluster.settle()

    def crash(self) -> None:
        member = self.member()
        if member is not None:
            self.cluster.crash(member, self.random.choice((0, 0, 1, 2)))
            self._forget_submits_to(member)

    def _forget_submits_to(self, member: Member) -> None:
        """Drop the submits in flight to a member, because connections end with its process."""
        for (_, target), waiting in self.cluster.network.links.items():
            if target == member.id:
                waiting[:] = [packet for packet in waiting if packet.kind != "submit"]
        self.delayed = [
            (target, packet)
            for target, packet in self.delayed
            if target != member.id or packet.kind != "submit"
        ]

    def crash_at_persist(self) -> None:
        member = self.member()
        if member is not None:
            member.crash_at_persist = self.random.choice((1, 1, 2, 3))
            member.crash_keeps = self.random.random() < 0.5

    def restart(self) -> None:
        down = [member for member in self.cluster.by_id.values() if not member.is_up]
        if down:
            member = self.random.choice(down)
            self._forget_submits_to(member)
            self.cluster.restart(member)

    def restart_all(self) -> None:
        for member in self.cluster.by_id.values():
            if member.is_up:
                self.cluster.crash(member, self.random.choice((0, 1)))
            self._forget_submits_to(member)
            self.cluster.restart(member)

    def cut(self) -> None:
        ids = sorted(self.cluster.by_id)
        if len(ids) < 2:
            return
        how = self.random.random()
        if how < 0.4:
            source, target = self.random.sample(ids, 2)
            self.cluster.network.cut(source, target, both=self.random.random() < 0.5)
        elif how < 0.7:
            self._isolate(self.random.choice(ids))
        else:
            left = set(self.random.sample(ids, self.random.randrange(1, len(ids))))
            for one in sorted(left):
                for other in ids:
                    if other not in left:
                        self.cluster.network.cut(one, other)

    def _isolate(self, member_id: str) -> None:
        both = self.random.random() < 0.7
        outwards = self.random.random() < 0.5
        for other in sorted(self.cluster.by_id):
            if other != member_id:
                link = (member_id, other) if both or outwards else (other, member_id)
                self.cluster.network.cut(*link, both=both)

    def heal(self) -> None:
        self.cluster.network.cuts.clear()

    def masters(self) -> list[Member]:
        return [m for m in self.cluster.by_id.values() if m.is_up and m.local.leads]

    def isolate_master(self) -> None:
        """Isolate each master that has an uncommitted configuration, and other masters at
        random.
        """
        for member in self.masters():
            log = member.local.log
            if log.configuration_seq > member.local.commit or self.random.random() < 0.3:
                self._isolate(member.id)

    def depose(self) -> None:
        """Isolate a master, let a successor commit changes, then send requests to the old
        master.
        """
        masters = self.masters()
        if not masters:
            return
        cluster = self.cluster
        old = self.random.choice(masters)
        for other in sorted(cluster.by_id):
            if other != old.id:
                cluster.network.cut(old.id, other)
        others = [member_id for member_id in cluster.by_id if member_id != old.id]
        for _ in range(20):
            cluster.now += 0.2
            for member_id in others:
                cluster.tick_due(cluster.by_id[member_id])
            cluster.settle(others)
            new = [m for m in self.masters() if m.serves and m is not old]
            if new:
                break
        for member in new[:1]:
            for _ in range(3):
                self.change += 1
                cluster.clients.submit(member, f"x={self.change}")
                cluster.clients.send_calls(member)
                cluster.settle(others)
        if old.is_up:
            cluster.clients.read(old)
            cluster.clients.submit(old, "n+1")
            cluster.clients.send_calls(old)
            cluster.work(old)

    def one_accept_only(self) -> None:
        """Deliver exactly one of a master's in-flight accepts, then isolate the master."""
        for member in self.masters():
            links = [
                link
                for link, waiting in self.cluster.network.links.items()
                if link[0] == member.id and any(packet.kind == "accept" for packet in waiting)
            ]
            if not links:
                continue
            link = self.random.choice(links)
            waiting = self.cluster.network.links[link]
            place = next(i for i, packet in enumerate(waiting) if packet.kind == "accept")
            self.cluster.deliver(*link, place)
            self._isolate(member.id)

    def add(self) -> None:
        via = self.random.choice(self.masters() or [self.member()])
        if via is None:
            return
        while self.spare and self.random.random() < 0.5:
            fresh = self.cluster.add_machine(self.spare.pop(0))
            self.cluster.start(fresh)
        for _ in range(self.random.choice((1, 2))):
            if via.is_up:
                target = self.cluster.by_id[self.random.choice(sorted(self.cluster.by_id))]
                self.cluster.clients.add(via, target)

    def stand(self) -> None:
        member = self.member()
        if member is not None:
            self.cluster.turn(member, [events.StartElection()])

    def disconnect(self) -> None:
        ids = sorted(self.cluster.by_id)
        if len(ids) < 2:
            return
        one, other = self.random.sample(ids, 2)
        for source, target in ((one, other), (other, one)):
            self.cluster.network.links.pop((source, target), None)
            name = self.cluster.by_id[source].name
            if self.random.random() < 0.9:
                self.cluster.turn(self.cluster.by_id[target], [events.Disconnected(name)])

    def replay(self) -> None:
        """Deliver a delayed or duplicated message."""
        if self.delayed:
            place = self.random.randrange(len(self.delayed))
            target, packet = self.delayed[place]
            if self.random.random() < 0.5:
                self.delayed.pop(place)
            self.cluster.receive(self.cluster.by_id[target], packet)

    def close_sessions(self) -> None:
        for member in self.masters():
            order = member.machine.sessions.idle(member.machine.time + 1.0, 10)
            if order is not None:
                self.cluster.turn(member, [events.CloseSessionsLocal(order)])

    def member(self) -> Member | None:
        """Return a random running member, if any."""
        up = [member for member in self.cluster.by_id.values() if member.is_up]
        return self.random.choice(up) if up else None

    # -- snapshots

    def snapshot(self) -> None:
        """Start a snapshot at a random member, or finish the one in progress."""
        member = self.member()
        if member is None:
            return
        if member.taking is None:
            self.cluster.begin_snapshot(member)
        if self.random.random() < 0.7:
            self.cluster.finish_snapshot(member)

    def snapshots_everywhere(self) -> None:
        """Take two snapshots at most members, so that their logs are compacted."""
        for _ in range(2):
            for member in self.cluster.by_id.values():
                if member.is_up and self.random.random() < 0.8:
                    self.cluster.begin_snapshot(member)
                    self.cluster.finish_snapshot(member)
            self.cluster.settle()

    def spoil(self) -> None:
        """Corrupt a member's newest snapshot, so that it must restart from the previous one."""
        member = self.member()
        if member is None or len(member.store.snapshots) < 2:
            return
        store = member.store
        needed = store.log.base.seq > store.snapshots[-2].seq
        if needed and not self.spares(member):
            return
        self.cluster.crash(member)
        store.snapshots.pop()
        if needed:
            store.salvage()

    # -- disks

    def configurations(self) -> list[Configuration]:
        """Return the configurations that may still form a quorum, including unsynced ones."""
        found = [configuration for _, configuration in self.cluster.ghost.configurations[-1:]]
        for member in self.cluster.by_id.values():
            store = member.store
            written = [*store.log.entries, *(e for batch in store.pending for e in batch.entries)]
            found += [
                decode_configuration(e.payload) for e in written if e.kind == EntryKind.CONFIG
            ]
        return found

    def spares(self, member: Member) -> bool:
        """Return whether the cluster tolerates the loss of this member's disk.

        The result is False during a membership change: the new configuration may tolerate fewer
        losses.
        """
        cluster = self.cluster
        if self._lost(member.name) or any(
            packet.kind in MEMBERSHIP_KINDS
            for held in cluster.network.links.values()
            for packet in held
        ):
            return False
        if any(
            m.is_up and m.running.membership.deadline < math.inf for m in cluster.by_id.values()
        ):
            return False
        return all(
            sum(self._lost(name) for name in configuration.voters)
            < (len(configuration.voters) - 1) // 2
            for configuration in self.configurations()
        )

    def _lost(self, name: Incarnation) -> bool:
        member = self.cluster.members[name]
        return member.store.recovering or self.cluster.by_id[member.id] is not member

    def _has_successor(self, member: Member, configuration: Configuration) -> bool:
        """Return whether another voter with an intact disk can become master."""
        return any(
            seat.is_voter and seat.priority and not self._lost(seat.incarnation)
            for seat in configuration.seats
            if seat.incarnation != member.name
        )

    def damage(self) -> None:
        """Crash a random member and corrupt its log."""
        member = self.member()
        if member is not None and self.spares(member):
            self.cluster.crash(member)
            member.store.salvage()

    def wipe(self) -> None:
        """Give a random member an empty disk, and request its readmission."""
        member = self.member()
        if member is None or not self.spares(member) or self.random.random() < 0.5:
            return
        if not all(self._has_successor(member, held) for held in self.configurations()):
            return
        self.cluster.wipe(member)
        self.replace_lost()

    def replace_lost(self) -> bool:
        """Request the readmission of members with wiped disks. Return whether there are any."""
        masters = [m for m in self.cluster.by_id.values() if m.is_up and m.local.leads]
        requested = False
        for via in masters[:1]:
            for seat in via.local.log.configuration.seats:
                if self.cluster.by_id[seat.id].name != seat.incarnation:
                    requested = True
                    waits = f"replace {seat.id}" in via.client.asked.values()
                    if via.is_up and not waits:
                        self.cluster.clients.change(via, Action.REPLACE, seat.id)
        return requested

    # -- membership

    def change_members(self) -> None:
        """Request a random membership change through a random member."""
        via = self.member()
        seated = self.cluster.ghost.configurations[-1][1].everyone
        if via is None or any(self._lost(name) for name in seated):
            return
        action = self.random.choice(CHANGES)
        member_id = self.random.choice(sorted(self.cluster.by_id))
        priority = self.random.choice((0, 1, 1, 2)) if action is Action.PRIORITY else 1
        self.cluster.clients.change(via, action, member_id, priority=priority)

    def transfer(self) -> None:
        """Request a handover of the mastership through a random member."""
        via = self.member()
        if via is not None:
            target = self.random.choice(["", *sorted(self.cluster.by_id)])
            self.cluster.clients.change(via, Action.TRANSFER, target)
