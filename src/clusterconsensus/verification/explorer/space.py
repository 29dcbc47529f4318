"""The state space of a cluster: its states, and the moves between them.

A state is a flat tuple of small integers: one per member, one per link, and one each for the
pending duplicates, the event counters and the commit record (``Truth``). The integers refer to
interned values, so states are cheap to create, hash and store. Steps are cached, and a real core
runs only for a step that has not occurred before.

A message stays on its link until it is delivered or lost. Links are FIFO unless ``reorder`` is set.
A duplicate may be delivered at any later point, or never.
"""

from collections.abc import Iterator
from enum import Enum, auto

import msgspec

from clusterconsensus.consensus import events
from clusterconsensus.consensus.messages import Group, Message
from clusterconsensus.consensus.sessions import encode_requests
from clusterconsensus.consensus.types import (
    incarnation,
)
from clusterconsensus.verification.cores.cluster import founding_entry
from clusterconsensus.verification.cores.network import decode
from clusterconsensus.verification.explorer.bounds import COUNTED, Bounds
from clusterconsensus.verification.explorer.checks import Observation, Truth, View
from clusterconsensus.verification.explorer.transitions import (
    BEAT,
    TICK,
    Members,
    Step,
)

State = tuple[int, ...]
Move = tuple[str, int, int, bool]
"""The action, its member or link, its message or number of surviving batches, and whether the sync
of its writes is delayed.
"""

_BITS = 4
_SHIFT = {name: _BITS * place for place, name in enumerate(COUNTED)}
_MASK = (1 << _BITS) - 1
_ONE = {name: 1 << shift for name, shift in _SHIFT.items()}
_ON_LINKS = frozenset({"deliver", "late", "repeat", "lose"})


class Played(Enum):
    """The result of a move: no new state, a new state, or a new state after a write."""

    NOWHERE = auto()
    ON = auto()
    WROTE = auto()
    """The move wrote and synced data, so a variant with a delayed sync exists."""


class Record(msgspec.Struct, frozen=True):
    """A cached ``Step`` whose links and messages are interned as numbers."""

    after: int
    pushes: tuple[tuple[int, int], ...]
    """The link and number of each message sent."""
    observations: tuple[Observation, ...]
    marks: tuple[str, ...]

    def is_idle(self, before: int) -> bool:
        """Return whether the step had no effect.

        A message without effect can stay in flight if it blocks no other message: every behaviour
        that is possible without it is also possible with it.
        """
        return self.after == before and not self.pushes and not self.observations


class Act(msgspec.Struct, frozen=True):
    """One action within a move, at the granularity of a story command."""

    verb: str
    place: int
    """The index of the acting member, or of the link that the message is taken from."""
    message: int = -1
    record: Record | None = None


def change_text(number: int) -> str:
    """Return the text of the ``number``-th submitted change."""
    return f"x={number}"


class Space:
    """All states of a small cluster.

    Arguments:
        bounds: The cluster size and the limits on events.
    """

    def __init__(self, bounds: Bounds) -> None:
        self.bounds = bounds
        count = self.count = bounds.members
        self.ids = [chr(ord("a") + place) for place in range(count)]
        voters = [(member_id, f"d{number}") for number, member_id in enumerate(self.ids, 1)]
        names = self.names = [incarnation(*voter) for voter in voters]
        founding = founding_entry(voters)
        self.members = Members(names, (founding,))
        self.messages: list[Message] = []
        self.truths: list[Truth] = []
        self._message_numbers: dict[bytes, int] = {}
        self._truth_numbers: dict[Truth, int] = {}
        self._queues: list[tuple[int, ...]] = [()]
        self._queue_numbers: dict[tuple[int, ...], int] = {(): 0}
        self._pushed: dict[tuple[int, int], int] = {}
        self._taken: dict[tuple[int, int], int] = {}
        self._records: list[dict[tuple[object, ...], Record]] = []
        self._sorts = bounds.reorder
        self._late = count + count * count
        self._used = self._late + 1
        self._truth = self._late + 2
        chosen = ((founding.ballot, founding.crc),)
        truth = self._truth_number(Truth(chosen, ((founding.ballot, 1),)))
        links = [0] * (count * count)
        self.start: State = (*self.members.first, *links, 0, 0, truth)

    # -- interning

    def _message_number(self, data: bytes) -> int:
        number = self._message_numbers.get(data)
        if number is None:
            number = self._message_numbers[data] = len(self.messages)
            self.messages.append(decode(data))
        return number

    def _truth_number(self, truth: Truth) -> int:
        number = self._truth_numbers.get(truth)
        if number is None:
            number = self._truth_numbers[truth] = len(self.truths)
            self.truths.append(truth)
        return number

    def _queue_number(self, queue: tuple[int, ...]) -> int:
        number = self._queue_numbers.get(queue)
        if number is None:
            number = self._queue_numbers[queue] = len(self._queues)
            self._queues.append(queue)
        return number

    def _push(self, queue: int, item: int, *, sort: bool) -> int:
        key = (queue, item if not sort else ~item)
        number = self._pushed.get(key)
        if number is None:
            held = (*self._queues[queue], item)
            number = self._queue_number(tuple(sorted(held)) if sort else held)
            self._pushed[key] = number
        return number

    def _take(self, queue: int, item: int) -> int:
        number = self._taken.get((queue, item))
        if number is None:
            held = list(self._queues[queue])
            held.remove(item)
            number = self._taken[queue, item] = self._queue_number(tuple(held))
        return number

    def _record(self, number: int, *happened: object) -> Record:
        """Return the cached result of an event in a member state, computing it if necessary."""
        records = self._records
        while len(records) <= number:
            records.append({})
        record = records[number].get(happened)
        if record is None:
            record = records[number][happened] = self._compute(number, happened)
        return record

    def _compute(self, number: int, happened: tuple[object, ...]) -> Record:
        members = self.members
        place = members.moments[number].place
        step: Step
        match happened:
            case ("sync",):
                step = members.sync(number)
            case ("crash", int(kept)):
                step = members.restart(number, kept)
            case ("snapshot",):
                step = members.keep(number)
            case ("damage",):
                step = members.damage(number)
            case ("submit", int(change)):
                body = encode_requests([change_text(change).encode()])
                step = members.step(number, events.SubmitLocal(change, Group(0, 1, 1, 1, body)))
            case (int(source), int(message)):
                received = events.Received(self.names[source], self.messages[message])
                step = members.step(number, received)
            case (events.Tick() | events.EndOfTurn() as event,):
                step = members.step(number, event)
            case _:
                raise AssertionError(f"unknown event {happened}")
        pushes = tuple(
            (place * self.count + target, self._message_number(data)) for target, data in step.sends
        )
        return Record(step.after, pushes, step.observations, step.marks)

    @property
    def steps(self) -> int:
        """The number of distinct member steps computed so far."""
        return sum(map(len, self._records))

    # -- applying

    def _apply(self, values: list[int], place: int, record: Record, *, sends: bool = True) -> None:
        """Apply a member's step to the cluster state ``values``.

        Arguments:
            sends: Whether to queue the step's messages on their links.

        Raises:
            BrokenError: The step violates an invariant.
        """
        values[place] = record.after
        for link, message in record.pushes if sends else ():
            slot = self.count + link
            values[slot] = self._push(values[slot], message, sort=self._sorts)
        if record.observations:
            moments = self.members.moments
            present = [moments[number] for number in values[: self.count]]
            truth = self.truths[values[self._truth]]
            view = View(truth, present, place, self.names, self.ids[place])
            for observation in record.observations:
                observation.check(view)
            if view.truth is not truth:
                values[self._truth] = self._truth_number(view.truth)

    # -- moves

    def moves(self, state: State) -> Iterator[Move]:
        """Yield every move that is possible in a state."""
        bounds = self.bounds
        count = self.count
        used = state[self._used]
        left = {
            name: (used >> shift) & _MASK < getattr(bounds, name) for name, shift in _SHIFT.items()
        }
        for link in range(count * count):
            held = self._queues[state[count + link]]
            if not held:
                continue
            for message in sorted(set(held)) if self._sorts else held[:1]:
                yield "deliver", link, message, False
                if left["repeats"]:
                    yield "repeat", link, message, False
                if left["losses"] and not self._sorts:
                    yield "lose", link, message, False
        previous = -1
        for item in self._queues[state[self._late]]:
            if item != previous:
                previous = item
                message, link = divmod(item, count * count)
                yield "late", link, message, False
        moments = self.members.moments
        for place in range(count):
            member_state = moments[state[place]]
            unsynced = len(member_state.disk.pending)
            if unsynced:
                yield "sync", place, 0, False
            if member_state.leads:
                if left["changes"]:
                    yield "submit", place, 0, False
                if left["ticks"]:
                    yield "tick", place, 0, False
                    if member_state.can_beat:
                        yield "beat", place, 0, False
            elif left["ballots"] and member_state.can_stand:
                yield "stand", place, 0, False
            if left["snapshots"] and member_state.can_keep:
                yield "snapshot", place, 0, False
            if left["damages"] and not self._any_recovering(state):
                yield "damage", place, 0, False
            if left["crashes"]:
                for kept in range(unsynced + 1):
                    yield "crash", place, kept, False

    def _any_recovering(self, state: State) -> bool:
        """Return whether any member is recovering. A cluster of three tolerates one lost log."""
        moments = self.members.moments
        return any(moments[number].disk.lost is not None for number in state[: self.count])

    def play(self, values: list[int], move: Move, acts: list[Act]) -> Played:
        """Make a move, updating ``values`` in place.

        Arguments:
            values: The state, as a list.
            move: One of ``moves``.
            acts: Receives each action of the move before it is executed.

        Returns:
            The result of the move. After ``NOWHERE``, ``values`` is invalid.

        Raises:
            BrokenError: The last action in ``acts`` violates an invariant.
        """
        verb, where, which, hangs = move
        count = self.count
        place = where
        if verb in _ON_LINKS:
            place = where % count
            waited = bool(self.members.moments[values[place]].disk.pending)
            item = which * count * count + where
            if verb == "late":
                values[self._late] = self._take(values[self._late], item)
            else:
                values[count + where] = self._take(values[count + where], which)
            if verb == "lose":
                acts.append(Act("lose", where, which))
                values[self._used] += _ONE["losses"]
                return Played.ON
            if verb == "repeat":
                values[self._late] = self._push(values[self._late], item, sort=True)
                values[self._used] += _ONE["repeats"]
            record = self._record(values[place], where // count, which)
            blocks = verb == "deliver" and not self._sorts
            if not blocks and verb != "repeat" and record.is_idle(values[place]):
                return Played.NOWHERE
        elif verb == "stand":
            waited = bool(self.members.moments[values[place]].disk.pending)
            values[self._used] += _ONE["ballots"]
            if not self._stand(values, where, acts):
                return Played.NOWHERE
            return self._finish(values, place, acts, waited=waited, hangs=hangs)
        else:
            number = values[place]
            waited = verb != "sync" and bool(self.members.moments[number].disk.pending)
            if verb == "sync":
                record = self._record(number, "sync")
            elif verb == "submit":
                which = 1 + ((values[self._used] >> _SHIFT["changes"]) & _MASK)
                values[self._used] += _ONE["changes"]
                record = self._record(number, "submit", which)
            elif verb == "crash":
                values[self._used] += _ONE["crashes"]
                record = self._record(number, "crash", which)
            elif verb in ("snapshot", "damage"):
                values[self._used] += _ONE[f"{verb}s"]
                record = self._record(number, verb)
            else:
                values[self._used] += _ONE["ticks"]
                record = self._record(number, TICK if verb == "tick" else BEAT)
        acts.append(Act(verb, where, which, record))
        self._apply(values, place, record)
        return self._finish(values, place, acts, waited=waited, hangs=hangs)

    def _finish(
        self, values: list[int], place: int, acts: list[Act], *, waited: bool, hangs: bool
    ) -> Played:
        """Sync what a member wrote, unless its disk hangs."""
        moments = self.members.moments
        if waited or not moments[values[place]].disk.pending:
            return Played.ON
        if hangs:
            values[self._used] += _ONE["hangs"]
            return Played.ON
        while moments[values[place]].disk.pending:
            record = self._record(values[place], "sync")
            acts.append(Act("sync", place, record=record))
            self._apply(values, place, record)
        return Played.WROTE

    def may_hang(self, state: State) -> bool:
        """Return whether the bounds allow another delayed sync."""
        return (state[self._used] >> _SHIFT["hangs"]) & _MASK < self.bounds.hangs

    def _stand(self, values: list[int], place: int, acts: list[Act]) -> bool:
        """Start an election at a member, and return whether it could proceed.

        The timer expires twice if a failed candidacy must end first. Unless ``Bounds.probes`` is
        set, the other members are probed immediately, until a majority agrees.
        """
        moments = self.members.moments
        probes: list[tuple[int, int]] = []
        for _ in range(2):
            record = self._record(values[place], TICK)
            acts.append(Act("timeout", place, record=record))
            probes = self._apply_unsent(values, place, record)
            if moments[values[place]].stands:
                break
        else:
            return False
        if self.bounds.probes:
            for link, message in probes:
                slot = self.count + link
                values[slot] = self._push(values[slot], message, sort=self._sorts)
            return True
        while probes and moments[values[place]].probes:
            link, message = probes.pop(0)
            for reply_link, reply in self._deliver_now(values, link, message, "deliver", acts):
                again = self._deliver_now(values, reply_link, reply, "deliver", acts)
                if again:  # the candidate learned of a higher ballot and probes again
                    acts += [Act("drop", *late) for late in probes]
                    probes = again
        acts += [Act("drop", *late) for late in probes]
        return not moments[values[place]].probes

    def _deliver_now(
        self, values: list[int], link: int, message: int, verb: str, acts: list[Act]
    ) -> list[tuple[int, int]]:
        """Deliver a message immediately, and return the messages that its recipient sends."""
        source, target = divmod(link, self.count)
        record = self._record(values[target], source, message)
        acts.append(Act(verb, link, message, record))
        return self._apply_unsent(values, target, record)

    def _apply_unsent(self, values: list[int], place: int, record: Record) -> list[tuple[int, int]]:
        """Apply a member's step, and return its messages instead of queueing them."""
        self._apply(values, place, record, sends=False)
        return list(record.pushes)
