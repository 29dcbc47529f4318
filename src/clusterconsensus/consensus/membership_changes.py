"""Planning of membership changes: the next configuration, or the reason for a rejection.

``plan`` is a pure function of the change and the cluster's state. ``membership`` calls it in every
turn, and so stores only the request. Changes describe a desired state, so a request that is already
satisfied succeeds immediately.

No step adds or removes more than one vote. A replacement removes the old member and adds its
successor in one entry, but as a learner.
"""

from collections import Counter
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from clusterconsensus.consensus.messages import Action
from clusterconsensus.consensus.quorum import majority_size
from clusterconsensus.consensus.types import (
    Configuration,
    Incarnation,
    Member,
    Seat,
    Standing,
    incarnation,
    member_id_of,
    objection_to_address,
)

MAX_PRIORITY = 1_000_000

WITH_ADDRESS = frozenset({Action.ADD, Action.ADD_LEARNER, Action.REPLACE, Action.MOVE})
"""The actions that include a member's address."""

USE_FORCE = "use --force, or force=True in a program"


class MembershipChange(msgspec.Struct, frozen=True, gc=False):
    """A requested membership change, leadership transfer or reset of the clock.

    Arguments:
        action: The kind of change.
        member: The affected member. The address matters only for adding, replacing and moving. For
            a transfer, an empty id lets the master choose.
        priority: The election priority, for a new member or for ``PRIORITY``.
        force: Proceed even if too few live voters remain, or if the replaced member is alive.
    """

    action: Action
    member: Member
    priority: int = 1
    force: bool = False

    def __str__(self) -> str:
        """Describe the change, as in "add member c (10.0.0.3:7100)"."""
        name = f"member {self.member.id!r}"
        match self.action:
            case Action.ADD | Action.REPLACE:
                return f"{self.action.name.lower()} member {self.member}"
            case Action.ADD_LEARNER:
                return f"add learner {self.member}"
            case Action.MOVE:
                return f"move {name} to {self.member.address}"
            case Action.PRIORITY:
                return f"give {name} the priority {self.priority}"
            case Action.TRANSFER:
                return f"hand over to {name if self.member.id else 'another voter'}"
            case Action.RESET_CLOCK:
                return "reset the clock"
            case _:
                return f"{self.action.name.lower()} {name}"


class PlanInput(msgspec.Struct, frozen=True, gc=False):
    """The cluster state that ``plan`` bases its decision on.

    Arguments:
        own: The master.
        seq: The sequence of the configuration in force.
        configuration: The configuration in force.
        alive: The master and the connected members that responded within an election timeout.
        disk_id: The disk id of the process at the member's address; empty while unknown.
        silent: Whether the identity request has timed out.
        recovering: The members that cannot vote until they have recovered lost entries.
    """

    own: Incarnation
    seq: int
    configuration: Configuration
    alive: frozenset[Incarnation]
    disk_id: str = ""
    silent: bool = False
    recovering: frozenset[Incarnation] = frozenset()


class Settled(msgspec.Struct, frozen=True):
    """The current configuration satisfies the change, which completes once that is committed."""


class Refuse(msgspec.Struct, frozen=True):
    """The change is rejected. If ``passing``, newer liveness information may allow it soon."""

    reason: str
    passing: bool = False


class Wait(msgspec.Struct, frozen=True):
    """The change will complete without further action. ``until`` describes what it awaits."""

    until: str


class Ask(msgspec.Struct, frozen=True):
    """The identity of the process at the member's address must be requested first."""


class Adopt(msgspec.Struct, frozen=True):
    """Append this configuration next."""

    configuration: Configuration


class HandOver(msgspec.Struct, frozen=True):
    """A master must stay a voter, so the next master removes or demotes it (M7)."""


NextStep = Settled | Refuse | Wait | Ask | Adopt | HandOver


def plan(change: MembershipChange, facts: PlanInput) -> NextStep:
    """Return the next step of any change other than ``TRANSFER`` and ``RESET_CLOCK``."""
    seat = facts.configuration.seat_of_id(change.member.id)
    if change.action in WITH_ADDRESS:
        refusal = _unusable_address(change, facts)
        if refusal is not None:
            return refusal
    match change.action:
        case Action.ADD | Action.ADD_LEARNER:
            return _add(change, facts, seat)
        case Action.REMOVE:
            return _remove(change, facts, seat)
        case Action.REPLACE:
            return _replace(change, facts, seat)
        case Action.MOVE:
            return _move(change, facts, seat)
        case Action.PROMOTE:
            return _promote(change, facts, seat)
        case Action.DEMOTE:
            return _demote(change, facts, seat)
        case Action.PRIORITY:
            return _prefer(change, facts, seat)
    raise ValueError(f"{change}: that is not a configuration change")


def _unusable_address(change: MembershipChange, facts: PlanInput) -> Refuse | None:
    """Reject an address that is invalid or belongs to another member."""
    member = change.member
    objection = objection_to_address(member.address)
    if objection:
        return Refuse(f"member {member.id!r}: {objection}")
    for other in facts.configuration.seats:
        if other.address == member.address and other.id != member.id:
            return Refuse(f"{member.address} is the address of member {other.id!r}")
    return None


def _unknown(change: MembershipChange) -> Refuse:
    return Refuse(f"no member {change.member.id!r} is known in this cluster")


def _add(change: MembershipChange, facts: PlanInput, seat: Seat | None) -> NextStep:
    learner = change.action is Action.ADD_LEARNER
    if seat is None:
        return _come_in(change, facts, promoting=not learner)
    refusal = _same_disk_and_address(change, facts, seat)
    if refusal is not None:
        return refusal
    if not learner:
        return _promote(change, facts, seat)
    if seat.is_voter:
        return Refuse(f"member {seat.id!r} is a voter; to make it a learner, demote it")
    if seat.promoting:
        return Adopt(facts.configuration.with_seat(replace(seat, promoting=False), facts.seq))
    return Settled()


def _same_disk_and_address(change: MembershipChange, facts: PlanInput, seat: Seat) -> Refuse | None:
    if facts.disk_id and seat.disk_id != facts.disk_id:
        return Refuse(
            f"member {seat.id!r} is known with another disk: its directory is new or foreign; to "
            "readmit it with this directory, replace it"
        )
    if seat.address != change.member.address:
        return Refuse(
            f"member {seat.id!r} is known at {seat.address}; to change its address, move it"
        )
    return None


def _was_removed(change: MembershipChange, facts: PlanInput) -> Refuse | None:
    """Refuse a member whose disk was removed from the cluster (I3)."""
    if incarnation(change.member.id, facts.disk_id) not in facts.configuration.removed:
        return None
    return Refuse(
        f"member {change.member.id!r} with its current disk was removed from this cluster "
        "permanently: it needs an empty directory to come back"
    )


def _come_in(change: MembershipChange, facts: PlanInput, *, promoting: bool) -> NextStep:
    """Plan the addition of a new member, which always starts as a learner."""
    if not facts.disk_id:
        return Ask()
    member = change.member
    newcomer = Seat(
        member.id, facts.disk_id, member.address, Standing.LEARNER, promoting, change.priority
    )
    return (
        _bad_priority(change)
        or _was_removed(change, facts)
        or Adopt(facts.configuration.with_seat(newcomer, facts.seq))
    )


def _bad_priority(change: MembershipChange) -> Refuse | None:
    if 0 <= change.priority <= MAX_PRIORITY:
        return None
    return Refuse(
        f"priority {change.priority} of member {change.member.id!r} is not between 0 and "
        f"{MAX_PRIORITY}"
    )


def _promote(change: MembershipChange, facts: PlanInput, seat: Seat | None) -> NextStep:
    if seat is None:
        return _unknown(change)
    if seat.is_voter:
        return Settled()
    if seat.promoting:
        return Wait("has not caught up yet")
    return Adopt(facts.configuration.with_seat(replace(seat, promoting=True), facts.seq))


def _demote(change: MembershipChange, facts: PlanInput, seat: Seat | None) -> NextStep:
    if seat is None:
        return _unknown(change)
    if not seat.is_voter and not seat.promoting:
        return Settled()
    learner = replace(seat, standing=Standing.LEARNER, promoting=False)
    return _leave(change, facts, seat, facts.configuration.with_seat(learner, facts.seq))


def _remove(change: MembershipChange, facts: PlanInput, seat: Seat | None) -> NextStep:
    if seat is None:
        removed = facts.configuration.removed
        gone = any(member_id_of(name) == change.member.id for name in removed)
        return Settled() if gone else _unknown(change)
    successor = facts.configuration.without_seat(seat.incarnation, facts.seq)
    return _leave(change, facts, seat, successor)


def _replace(change: MembershipChange, facts: PlanInput, seat: Seat | None) -> NextStep:
    if seat is None:
        return _unknown(change)
    if not facts.disk_id:
        return Ask()
    if seat.disk_id == facts.disk_id:  # already replaced
        refusal = _same_disk_and_address(change, facts, seat)
        if refusal is not None:
            return refusal
        return Wait("has not caught up yet") if seat.promoting else Settled()
    removed = _was_removed(change, facts)
    if removed is not None:
        return removed
    if seat.incarnation in facts.alive and not change.force:
        return Refuse(
            f"member {seat.id!r} is alive with its old disk; to replace it anyway, {USE_FORCE}",
            passing=True,
        )
    newcomer = replace(
        seat,
        disk_id=facts.disk_id,
        address=change.member.address,
        standing=Standing.LEARNER,
        promoting=seat.is_voter or seat.promoting,
    )
    without = facts.configuration.without_seat(seat.incarnation, facts.seq)
    return _leave(change, facts, seat, without.with_seat(newcomer, facts.seq))


def _leave(
    change: MembershipChange, facts: PlanInput, seat: Seat, successor: Configuration
) -> NextStep:
    """Plan a removal or demotion, provided that the remaining cluster can make progress."""
    if seat.is_voter:
        refusal = _cannot_live(successor, seat, facts, force=change.force)
        if refusal is not None:
            return refusal
    if seat.incarnation == facts.own:
        return HandOver()
    return Adopt(successor)


def _cannot_live(
    successor: Configuration, leaving: Seat, facts: PlanInput, *, force: bool
) -> Refuse | None:
    voters = successor.voters
    if not voters:
        return Refuse(f"member {leaving.id!r} is the last voter")
    if has_no_electable_voter(successor):
        return Refuse(
            f"without member {leaving.id!r} no voter has a priority above 0: no master could be "
            "elected. Raise another voter's priority first"
        )
    # Recovering members acknowledge entries but cannot vote, so losing the master would stall the
    # cluster (M9).
    living = len(facts.alive.difference(facts.recovering).intersection(voters))
    if living < majority_size(len(voters)) and not force:
        return Refuse(
            f"without member {leaving.id!r} only {living} of {len(voters)} voters would be alive "
            f"and able to vote, and a majority is {majority_size(len(voters))}; to proceed "
            f"anyway, {USE_FORCE}",
            passing=True,
        )
    return None


def has_no_electable_voter(configuration: Configuration) -> bool:
    """Return whether no voter has a priority above 0."""
    return not any(seat.is_voter and seat.priority > 0 for seat in configuration.seats)


def _move(change: MembershipChange, facts: PlanInput, seat: Seat | None) -> NextStep:
    if seat is None:
        return _unknown(change)
    address = change.member.address
    if seat.address == address:
        return Settled()
    if facts.disk_id and facts.disk_id != seat.disk_id:
        return Refuse(f"member {seat.id!r} has another disk at {address}: it is another member")
    if not facts.disk_id and not facts.silent and seat.incarnation != facts.own:
        return Ask()  # the new address may be unused, but must not belong to another member
    moved = replace(seat, address=address)
    return Adopt(facts.configuration.with_seat(moved, facts.seq))


def moved(
    configuration: Configuration, seq: int, addresses: Mapping[Incarnation, str]
) -> Configuration | None:
    """Return the configuration with updated addresses, or None if nothing changes.

    All addresses change in one entry, because members may have swapped them. An update that would
    duplicate another member's address is skipped.
    """
    found = {
        seat.incarnation: replace(seat, address=addresses.get(seat.incarnation, seat.address))
        for seat in configuration.seats
    }
    while True:
        taken = Counter(seat.address for seat in found.values())
        back = [
            seat
            for seat in configuration.seats
            if taken[found[seat.incarnation].address] > 1 and found[seat.incarnation] != seat
        ]
        if not back:
            break
        found.update((seat.incarnation, seat) for seat in back)
    seats = tuple(found.values())
    if seats == configuration.seats:
        return None
    return Configuration(seats, seq, None, configuration.removed)


def _prefer(change: MembershipChange, facts: PlanInput, seat: Seat | None) -> NextStep:
    if seat is None:
        return _unknown(change)
    refusal = _bad_priority(change)
    if refusal is not None:
        return refusal
    if seat.priority == change.priority:
        return Settled()
    successor = facts.configuration.with_seat(replace(seat, priority=change.priority), facts.seq)
    if seat.is_voter and has_no_electable_voter(successor):
        return Refuse(
            f"member {seat.id!r} is the last voter with a priority above 0: no master could be "
            "elected"
        )
    return Adopt(successor)
