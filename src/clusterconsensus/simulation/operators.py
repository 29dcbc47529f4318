"""Simulated operators, which change the membership and check the responses.

An operator requests a change through a member and waits. A change reported as successful must show
in a configuration that was committed during the request. A refusal must give a reason. A change
with an unknown outcome may still happen.

Operators take only one precaution: they never request a change that would leave no majority of
intact voters, since no cluster could survive that. They do remove masters, partitioned members and
stopped members, add them again with empty disks, and repeat requests.

``Operators.run`` repeatedly grows the cluster to all machines and shrinks it to one voter, with
other random changes in between.
"""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from clusterconsensus.consensus.messages import Action
from clusterconsensus.consensus.types import Configuration, Role
from clusterconsensus.errors import ConsensusError, MembershipError, Outcome
from clusterconsensus.participant import Participant
from clusterconsensus.simulation.cluster import Cluster
from clusterconsensus.simulation.machine import GoneError, Machine

Holds = Callable[[Configuration], bool]

LEAVING = (Action.REMOVE, Action.DEMOTE)


class Operators:
    """The operators of one cluster.

    Arguments:
        cluster: The cluster to change.
        patience_seconds: The timeout of each request.
    """

    def __init__(self, cluster: Cluster, patience_seconds: float) -> None:
        self.cluster = cluster
        self.patience_seconds = patience_seconds
        self.stopped = False
        self.wiped = False
        """Whether any machine's disk has been wiped."""
        self._grows = True

    # -- requests

    def configuration(self) -> Configuration:
        """Return the latest committed configuration."""
        return self.cluster.ghost.configuration

    async def ask(
        self,
        via: Machine,
        action: Action,
        target: Machine,
        *,
        priority: int = 1,
        joins: bool = False,
    ) -> str:
        """Request a membership change, and check the response.

        Arguments:
            via: The member that receives the request.
            action: The kind of change.
            target: The member to change.
            priority: The new priority, for ``PRIORITY``.
            joins: Whether the target itself calls ``join`` with the address of ``via``.

        Returns:
            ``ok``, ``refused``, ``unknown``, ``not asked`` if the member was down, or ``no`` if the
            change would endanger the majority.
        """
        cluster, checker = self.cluster, self.cluster.ghost
        began, first = cluster.world.now, len(checker.configurations)
        seat = self.configuration().seat_of_id(target.id)
        leaves = seat is not None and (
            action in LEAVING or (action is Action.PRIORITY and not priority)
        )
        if leaves and seat is not None:
            if not cluster.may_leave(seat.incarnation):
                return "no"
            cluster.leaving[seat.incarnation] = None
        led = cluster.leads(target)
        cluster.did(f"operator at {via}: {action.name} {target} {priority}")
        if joins:
            outcome = await self._outcome(target, self._join(action, via))
        else:
            outcome = await self._outcome(via, self._call(action, target, priority))
        cluster.did(f"operator at {via}: {action.name} {target}: {outcome or 'ok'}")
        cluster.sometimes[f"membership {action.name.lower()} {outcome or 'ok'}"] += 1
        if outcome:
            if leaves and seat is not None and outcome == "refused":
                cluster.leaving.pop(seat.incarnation, None)
            return outcome
        if action is Action.TRANSFER:
            if not led and not cluster.has_led(target.id, began):
                checker.fail(
                    "E11",
                    f"the handover requested at {began:.6f} s succeeded, but {target} never led",
                )
            return "ok"
        holds = self._goal(action, target, priority, joins=joins)
        since = [each for _, each in checker.configurations[max(0, first - 1) :]]
        if not any(map(holds, since)):
            checker.fail(
                "M6",
                f"{action.name} {target} succeeded, but no configuration committed since then "
                f"reflects it: {since[-1]}",
            )
        if action is Action.REMOVE and led:
            cluster.sometimes["master removed"] += 1
        if action is Action.PRIORITY and priority and seat is not None:
            cluster.leaving.pop(seat.incarnation, None)
        return "ok"

    def _call(
        self, action: Action, target: Machine, priority: int
    ) -> Callable[[Participant[Any]], Awaitable[None]]:
        seconds, member = self.patience_seconds, target.member

        async def call(participant: Participant[Any]) -> None:
            if action is Action.ADD:
                await participant.add_participant(member, timeout=seconds)
            elif action is Action.ADD_LEARNER:
                await participant.add_participant(member, learner=True, timeout=seconds)
            elif action is Action.REMOVE:
                await participant.remove_participant(member.id, timeout=seconds)
            elif action is Action.REPLACE:
                await participant.replace_participant(member, timeout=seconds)
            elif action is Action.PROMOTE:
                await participant.promote_participant(member.id, timeout=seconds)
            elif action is Action.DEMOTE:
                await participant.demote_participant(member.id, timeout=seconds)
            elif action is Action.PRIORITY:
                await participant.set_priority(member.id, priority, timeout=seconds)
            else:
                await participant.transfer_master(member.id, timeout=seconds)

        return call

    def _join(self, action: Action, via: Machine) -> Callable[[Participant[Any]], Awaitable[None]]:
        seconds, learner = self.patience_seconds, action is Action.ADD_LEARNER
        address = via.member.address
        return lambda participant: participant.join(address, learner=learner, timeout=seconds)

    async def _outcome(
        self, via: Machine, call: Callable[[Participant[Any]], Awaitable[None]]
    ) -> str:
        """Make a call and return how it failed, or "" if it succeeded."""
        try:
            await via.ask(call)
        except GoneError as error:
            return "unknown" if error.asked else "not asked"
        except MembershipError as error:
            if not str(error).strip():
                self.cluster.ghost.fail("M6", "a membership change was refused without a reason")
            return "unknown" if error.outcome is Outcome.UNKNOWN else "refused"
        except ConsensusError:
            return "unknown"  # the request may still be in flight
        return ""

    @staticmethod
    def _goal(action: Action, target: Machine, priority: int, *, joins: bool) -> Holds:
        """Return a predicate for the configurations that reflect a change."""

        def holds(configuration: Configuration) -> bool:
            seat = configuration.seat_of_id(target.id)
            if action is Action.REMOVE:
                return seat is None
            if seat is None:
                return False
            if action in (Action.ADD, Action.PROMOTE):
                return seat.is_voter
            if joins and action is Action.ADD_LEARNER:
                return True  # another operator may already have promoted it
            if action in (Action.ADD_LEARNER, Action.DEMOTE):
                return not seat.is_voter and not seat.promoting
            if action is Action.PRIORITY:
                return seat.priority == priority
            incarnation = target.life
            return (
                incarnation is not None
                and seat.incarnation == incarnation.name
                and not seat.promoting
            )

        return holds

    # -- machines

    async def prepare_to_join(self, machine: Machine) -> bool:
        """Prepare a non-member for joining, wiping it if it was removed. Return whether it is
        ready.
        """
        incarnation = machine.life
        if incarnation is not None and incarnation.name not in self.cluster.ghost.removed:
            if machine.participant is None:
                return False
            return incarnation.is_up and incarnation.local.role is Role.UNJOINED
        if incarnation is not None:
            if self.cluster.has_stranger:
                return False
            self.wiped = True
            machine.crash()
            machine.wipe()
            self.cluster.did(f"the disk of {machine} is wiped")
        machine.start()
        return await self.cluster.until(lambda: machine.participant is not None, 2.0)

    def non_members(self) -> list[Machine]:
        """Return the usable machines that are not in the configuration."""
        seats = self.configuration()
        return [
            machine
            for machine in self.cluster.machines.values()
            if seats.seat_of_id(machine.id) is None and not machine.is_lost
        ]

    def in_configuration(self, *, voters: bool | None = None) -> list[Machine]:
        """Return the machines in the configuration, optionally only voters or only learners."""
        return [
            self.cluster.machines[seat.id]
            for seat in self.configuration().seats
            if voters is None or seat.is_voter is voters
        ]

    def pick_member(self, rng: Random) -> Machine | None:
        """Pick a running machine to send a request to, usually a current member."""
        up = [machine for machine in self.in_configuration() if machine.participant is not None]
        if not up or rng.random() < 0.05:
            up = self.cluster.up
        return up[rng.randrange(len(up))] if up else None

    def absent(self) -> list[Machine]:
        """Return the members whose disk was wiped or is unusable."""
        found = []
        for seat in self.configuration().seats:
            incarnation = self.cluster.lives.get(seat.incarnation)
            machine = self.cluster.machines[seat.id]
            if incarnation is not None and (machine.life is not incarnation or machine.is_lost):
                found.append(machine)
        return found

    # -- continuous changes

    async def run(self, rng: Random) -> None:
        """Make random membership changes until ``stopped`` is set."""
        while True:
            await asyncio.sleep(rng.random() * 0.6)
            if self.stopped:
                return
            via = self.pick_member(rng)
            if via is None:
                continue
            draw = rng.random()
            if draw < 0.5:
                await self._grow_or_shrink(via, rng)
            else:
                await self._random_change(via, rng)

    async def _grow_or_shrink(self, via: Machine, rng: Random) -> None:
        non_members, voters = self.non_members(), self.in_configuration(voters=True)
        if not non_members:
            self.cluster.sometimes["everybody belongs"] += self._grows
            self._grows = False
        elif len(voters) <= 1:
            self.cluster.sometimes["one voter is left"] += not self._grows
            self._grows = True
        if self._grows:
            target = non_members[rng.randrange(len(non_members))]
            if await self.prepare_to_join(target):
                action = Action.ADD_LEARNER if rng.random() < 0.3 else Action.ADD
                await self.ask(via, action, target, joins=rng.random() < 0.3)
        elif len(voters) > 1:
            await self.ask(via, Action.REMOVE, voters[rng.randrange(len(voters))])

    async def _random_change(self, via: Machine, rng: Random) -> None:
        absent, in_configuration = self.absent(), self.in_configuration()
        if absent and rng.random() < 0.5:
            await self.replace(via, absent[rng.randrange(len(absent))])
            return
        if not in_configuration:
            return
        action = rng.choice(
            (
                Action.PROMOTE,
                Action.PROMOTE,
                Action.DEMOTE,
                Action.PRIORITY,
                Action.TRANSFER,
                Action.REMOVE,
                Action.REPLACE,
                Action.ADD,
            )
        )
        masters = self.cluster.masters
        if masters and action in LEAVING and rng.random() < 0.4:
            in_configuration = masters
        if action is Action.PROMOTE:
            in_configuration = self.in_configuration(voters=False) or in_configuration
        target = in_configuration[rng.randrange(len(in_configuration))]
        await self.ask(via, action, target, priority=rng.choice((0, 1, 1, 2, 5)))

    def _has_last_disk(self, machine: Machine) -> bool:
        """Return whether wiping a machine would let the listed members form a new cluster."""
        seats = self.configuration()
        lives = (each.life for each in self.cluster.machines.values() if each is not machine)
        return self.cluster.members is not None and not any(
            life is not None and seats.seat(life.name) for life in lives
        )

    async def replace(self, via: Machine, machine: Machine) -> str:
        """Readmit a member that lost its disk."""
        if machine.is_lost and machine.life is not None:
            if self.cluster.has_stranger or self._has_last_disk(machine):
                return "no"
            machine.crash()
            machine.wipe()
            self.wiped = True
            self.cluster.did(f"the disk of {machine} is wiped")
        machine.start()
        await self.cluster.until(lambda: machine.participant is not None, 2.0)
        return await self.ask(via, Action.REPLACE, machine)
