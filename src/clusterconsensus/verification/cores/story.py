"""Runs stories: scripts that drive consensus cores, stored together with their output.

A story is a text file. Lines that start with ``>`` are commands. The indented lines below a command
are its recorded output, which ``REWRITE_STORIES=1`` regenerates. ``expect`` commands are
assertions: they have no output, and are checked even when the output is regenerated.

In the commands, ``a`` and ``b`` are members, and ``a->b`` is the link from a to b::

    lenient                    from here on, skip invalid commands (but not failed expectations)
    settings max_batch_bytes=1   override settings; must precede ``cluster``
    time stands                pause replicated time until a lagging wall clock catches up
    notices lost               from here on, drop all commit notices
    cluster a b c              start a cluster of these voters, without a master
    machine d [of c2]          start a member that belongs to no cluster (or to another one)
    elect a [with b c]         make a the serving master, involving only these members
    win a [with b c]           the same, but stop before its first accept is delivered
    tick a                     let a check its timers
    timeout a                  advance time to a's election deadline, and tick only a. If a is
                               master, advance its own clock until it has lost its quorum
    beat a                     advance a's own clock until it sends a heartbeat
    wait 1.5                   advance time without ticking any member
    run 1.5                    advance time with timers and message delivery running
    settle [a b]               deliver all messages in flight (between these members)
    deliver a->b [accept]      deliver the first message (of this kind)
    deliver a->b all           deliver all messages in order
    deliver a->b 2             deliver the second message; also for repeat, drop and stash
    repeat a->b [accept]       deliver the message, and leave a copy in flight
    drop a->b [accept|all]     drop the message
    stash a->b accept x        remove the message from the link, and save it as x
    unstash x                  deliver x; may be repeated
    cut a b, cut a->b, isolate a, heal
    wipe a                     crash a, and restart it with an empty disk
    forge a->b accept 99       deliver an accept (or prepare, probe) with this ballot instance
    crash a [kept 1], crash a at write 3 [kept], restart a
    hold disk a, sync a [1], release disk a, hold apply a, release apply a
    session a b                open the sessions of these members' clients
    submit a x=1 y+1           submit these changes from a's client, in one group
    append a x=1               submit a change without a session at a
    resend a                   resend the pending calls of a's client
    give up a x=1              time out a call of a's client
    read a [lease]             read from a's client (relying on the master's lease)
    add d via a [learner]      request through a that d be added
    remove d via a [force], replace d via a [force], promote d via a, demote d via a
    priority d 3 via a, transfer b via a, transfer anybody via a
    stand a                    start an election at a, as an application would
    disconnect a b             notify b that its connection to a broke
    diverge a                  make a's state machine compute different results
    snapshot a                 take a durable snapshot of a's applied state
    snapshot a alone           the same, but delete older snapshots and compact the log up to it
    snapshot a begin           capture a's state for a snapshot
    snapshot a end             finish writing the captured snapshot
    spoil a                    corrupt a's newest snapshot
    damage a                   corrupt the log of a, which must be down. It keeps its promise and
                               its newest snapshot, and detects the loss
    damage a 2                 the same, but the last two entries remain readable
    lose a 2                   silently remove the last two entries of a, which must be down
    clock a -2                 shift a's monotonic clock by this many seconds
    wall a 86400               set a's wall clock this many seconds ahead of true time
    settings a lease_reads=0   override settings for a's next start
    freeze a 2                 advance time while a and its clock are suspended

    expect master a [b] | no master | role a follower | leads a
    expect promised a 2:b | last a 3@2:b | commit a 3 | applied a 3 | entry a 3 2:b
    expect state a x=1 y=2 | same a b c | voters a b c at a
    expect client a x=1 gives 1 | client a x=1 waits | read a x=1
    expect said some text | unsaid some text   (in the previous command's output)
    expect under way a->b accept | nothing a->b [accept]
    expect time a 9.9 to 10.1  a has applied this many seconds of replicated time
    expect once x+1            the change was executed, and by no member twice
    expect ballots 3           at most this many ballots had a master
    expect wins a 3            a's last ballot has this instance
    expect snapshot a 5 | base a 3 | recovering a | whole a | lease a | without a (has no lease)
    expect answer a ok | answer a some text      (the result of a's last membership request)
"""

import math
import random
from collections.abc import Callable

import msgspec

from clusterconsensus.consensus import events
from clusterconsensus.consensus.commit_notices import CommitNotices
from clusterconsensus.consensus.messages import Accept, Action, Group, Message, Prepare, Probe
from clusterconsensus.consensus.replicated_time import SLOWEST_TIME
from clusterconsensus.consensus.sessions import encode_requests
from clusterconsensus.consensus.types import Ballot, Role
from clusterconsensus.settings import Settings
from clusterconsensus.verification.cores.cluster import WALL_START, Cluster
from clusterconsensus.verification.cores.member import Member
from clusterconsensus.verification.cores.recorder import Packet

ELECTION_KINDS = ("probe", "probereply", "prepare", "promise", "promisepull", "promisepart")


class StoryError(AssertionError):
    """An expectation of a story failed, or a command is invalid in the current state."""


def changed(settings: Settings, words: list[str]) -> Settings:
    """Return the settings with overrides, each given as ``name=value``."""
    pairs = (word.partition("=") for word in words)
    changes = {name: type(getattr(settings, name))(float(value)) for name, _, value in pairs}
    return msgspec.structs.replace(settings, **changes)


class _LostNotices(CommitNotices):
    """Schedules no notice, so that followers learn the commit only from other Accepts."""

    def on_commit(self, now: float, next_batch_at: float) -> None:
        pass


class Story:
    """The interpreter of one story."""

    def __init__(self) -> None:
        self.cluster = Cluster(chance=random.Random(4).random)
        self.cluster.transcript.tells = True
        self.said: list[str] = []
        self.stashed: dict[str, tuple[str, Packet]] = {}
        self.is_lenient = False
        self.loses_notices = False
        self.commands: dict[str, Callable[[list[str]], None]] = {
            "cluster": lambda words: self.cluster.found(words),
            "machine": self.machine,
            "elect": self.elect,
            "win": self.win,
            "lenient": self.lenient,
            "notices": self.notices,
            "time": self.time,
            "wipe": self.wipe,
            "forge": self.forge,
            "tick": lambda words: self.step(words[0], events.Tick()),
            "beat": lambda words: self.beat(self.member(words[0])),
            "timeout": lambda words: self.timeout(self.member(words[0])),
            "wait": self.wait,
            "run": self.run,
            "settle": self.settle,
            "deliver": self.deliver,
            "repeat": self.repeat,
            "drop": self.drop,
            "stash": self.stash,
            "unstash": self.unstash,
            "cut": self.cut,
            "isolate": self.isolate,
            "heal": lambda words: self.cluster.network.cuts.clear(),
            "crash": self.crash,
            "restart": lambda words: self.cluster.restart(self.member(words[0])),
            "hold": self.hold,
            "sync": self.sync,
            "release": self.release,
            "session": self.session,
            "submit": self.submit,
            "append": self.append,
            "resend": lambda words: self.cluster.clients.send_calls(self.member(words[0])),
            "give": self.give_up,
            "read": self.read,
            "stand": lambda words: self.step(words[0], events.StartElection()),
            "disconnect": self.disconnect,
            "diverge": self.diverge,
            "snapshot": self.snapshot,
            "spoil": self.spoil,
            "damage": self.damage,
            "lose": self.lose,
            "add": self.add,
            "remove": lambda words: self.change(Action.REMOVE, words),
            "replace": lambda words: self.change(Action.REPLACE, words),
            "promote": lambda words: self.change(Action.PROMOTE, words),
            "demote": lambda words: self.change(Action.DEMOTE, words),
            "priority": self.priority,
            "transfer": self.transfer,
            "clock": self.clock,
            "freeze": self.freeze,
            "wall": self.wall,
            "settings": self.settings,
        }
        self.expectations: dict[str, Callable[[list[str]], None]] = {
            "master": self.expect_master,
            "no": lambda words: self.expect_master([]),
            "leads": lambda words: self.expect(self.member(words[0]).local.leads, "leads"),
            "role": self.expect_role,
            "promised": lambda words: self.equal(str(self.member(words[0]).local.promised), words),
            "last": lambda words: self.equal(str(self.member(words[0]).local.log.last), words),
            "commit": lambda words: self.equal(str(self.member(words[0]).local.commit), words),
            "applied": lambda words: self.equal(str(self.member(words[0]).machine.applied), words),
            "entry": self.expect_entry,
            "state": self.expect_state,
            "same": self.expect_same,
            "voters": self.expect_voters,
            "client": self.expect_client,
            "read": self.expect_read,
            "said": lambda words: self.expect_said(words, present=True),
            "unsaid": lambda words: self.expect_said(words, present=False),
            "under": self.expect_under_way,
            "nothing": self.expect_nothing,
            "once": self.expect_once,
            "time": self.expect_time,
            "ballots": self.expect_ballots,
            "wins": self.expect_wins,
            "diverged": lambda words: self.expect(self.member(words[0]).diverged, "diverged"),
            "snapshot": lambda words: self.equal(
                str(self.member(words[0]).store.snapshot_seq), words
            ),
            "base": lambda words: self.equal(str(self.member(words[0]).local.log.base.seq), words),
            "recovering": lambda words: self.expect_recovering(words, recovering=True),
            "whole": lambda words: self.expect_recovering(words, recovering=False),
            "lease": lambda words: self.expect_lease(words, held=True),
            "without": lambda words: self.expect_lease(words, held=False),
            "answer": self.expect_answer,
        }

    def command(self, line: str) -> list[str]:
        """Execute one command and return its output lines."""
        if self.loses_notices:
            self._lose_notices()
        name, *words = line.split()
        if name == "expect":
            expectation = self.expectations.get(words[0])
            if expectation is None:
                raise StoryError(f"no such expectation: {words[0]}")
            expectation(words[1:])
            return []
        if name not in self.commands:
            raise StoryError(f"no such command: {name}")
        self.cluster.transcript.tells_details = name not in (
            "elect",
            "win",
            "run",
            "settle",
            "session",
        )
        try:
            self.commands[name](words)
        except StoryError as error:
            if not self.is_lenient:
                raise
            self.cluster.transcript.say(f"skipped: {error}")
        self.rest()
        said, self.cluster.transcript.told = self.cluster.transcript.told, []
        self.said = said
        for member in self.cluster.by_id.values():
            if member.is_up:
                self.cluster.ghost.check_deeply(member)
        return said

    def rest(self) -> None:
        """Process the local events of all members, so that only messages remain pending."""
        for _ in range(1_000):
            busy = False
            for member in self.cluster.by_id.values():
                busy = self.cluster.work(member) or busy
            if not busy:
                return
        raise StoryError("a member never becomes idle")

    def step(self, member_id: str, event: events.Event) -> None:
        self.cluster.turn(self.member(member_id), [event])

    # -- commands

    def notices(self, words: list[str]) -> None:
        self.expect(words == ["lost"], "the command is `notices lost`")
        self.loses_notices = True

    def _lose_notices(self) -> None:
        for member in self.cluster.by_id.values():
            if member.replica is not None:
                member.replica.master.notices = _LostNotices()

    def lenient(self, words: list[str]) -> None:
        self.is_lenient = True

    def time(self, words: list[str]) -> None:
        self.cluster.time_stands = words == ["stands"]
        self.cluster.ghost.history.slowest_time = 0.0 if self.cluster.time_stands else SLOWEST_TIME

    def wipe(self, words: list[str]) -> None:
        self.cluster.wipe(self.member(words[0]))

    def forge(self, words: list[str]) -> None:
        source, target = (self.member(member_id) for member_id in self.link(words[0]))
        ballot = Ballot(int(words[2]), source.name)
        last = source.local.log.last
        made: dict[str, Message] = {
            "accept": Accept(ballot, last, (), 0, 1),
            "prepare": Prepare(ballot, 0, last),
            "probe": Probe(ballot, 0),
        }
        data = msgspec.msgpack.encode(made[words[1]])
        self.cluster.receive(target, Packet(source.name, data, words[1]))

    def machine(self, words: list[str]) -> None:
        if words[1:2] == ["of"]:  # only the id of the other cluster is simulated
            self.cluster.add_machine(words[0]).store.cluster_id = words[2]
            self.cluster.start(self.member(words[0]))
            return
        for member_id in words:
            self.cluster.start(self.cluster.add_machine(member_id))

    def group(self, words: list[str]) -> list[str]:
        if "with" in words:
            return [words[0], *words[words.index("with") + 1 :]]
        return sorted(member.id for member in self.cluster.by_id.values() if member.is_up)

    def beat(self, member: Member) -> None:
        """Trigger a heartbeat without a tick, which would also check for a lost quorum."""
        wait = member.running.master.deadline - self.cluster.now - member.clock_offset
        self.expect(wait < math.inf, f"{member} leads")
        member.clock_offset += max(0.0, wait)
        self.cluster.turn(member)

    def timeout(self, member: Member) -> None:
        if member.local.leads:
            settings = self.cluster.settings
            member.clock_offset += settings.election_timeout_seconds + settings.heartbeat_seconds
            self.cluster.turn(member, [events.Tick()])
            return
        deadline = member.running.election.deadline - member.clock_offset
        self.cluster.now = max(self.cluster.now, deadline)
        self.cluster.turn(member, [events.Tick()])

    def win(self, words: list[str]) -> None:
        group = self.group(words)
        member = self.member(words[0])
        self.timeout(member)
        for _ in range(100):
            for member_id in group:
                self.cluster.work(self.member(member_id))
            if member.local.leads:
                self.rest()
                return
            self.pass_on(group)
        raise StoryError(f"{member} did not win the election: it is {member.local.role}")

    def pass_on(self, group: list[str]) -> None:
        for source in group:
            for target in group:
                waiting = self.cluster.network.links.get((source, target), [])
                for packet in [p for p in waiting if p.kind in ELECTION_KINDS]:
                    waiting.remove(packet)
                    self.cluster.receive(self.member(target), packet)

    def elect(self, words: list[str]) -> None:
        group = self.group(words)
        self.win(words)
        self.cluster.settle(group)
        self.expect(self.member(words[0]).serves, f"{words[0]} serves")

    def wait(self, words: list[str]) -> None:
        self.cluster.now += float(words[0])

    def run(self, words: list[str]) -> None:
        self.cluster.run(float(words[0]))

    def settle(self, words: list[str]) -> None:
        self.cluster.settle(words or None)

    def deliver(self, words: list[str]) -> None:
        link = self.link(words[0])
        if words[1:] == ["all"]:
            while self.cluster.deliver(*link):
                self.rest()
        else:
            self.cluster.deliver(*link, self.place(link, words[1:]))

    def repeat(self, words: list[str]) -> None:
        link = self.link(words[0])
        self.cluster.deliver(*link, self.place(link, words[1:]), keep=True)

    def drop(self, words: list[str]) -> None:
        link = self.link(words[0])
        if words[1:] == ["all"]:
            self.cluster.network.links.pop(link, None)
        else:
            self.cluster.network.links[link].pop(self.place(link, words[1:]))

    def stash(self, words: list[str]) -> None:
        link = self.link(words[0])
        packet = self.cluster.network.links[link].pop(self.place(link, words[1:2]))
        self.stashed[words[2]] = (link[1], packet)

    def unstash(self, words: list[str]) -> None:
        if words[0] not in self.stashed:
            raise StoryError(f"no message was stashed as {words[0]}")
        target, packet = self.stashed[words[0]]
        self.cluster.receive(self.member(target), packet)

    def cut(self, words: list[str]) -> None:
        if len(words) == 1:
            self.cluster.network.cut(*self.link(words[0]), both=False)
        else:
            self.cluster.network.cut(self.member(words[0]).id, self.member(words[1]).id)

    def isolate(self, words: list[str]) -> None:
        for member_id in words:
            for other in self.cluster.by_id:
                if other != member_id:
                    self.cluster.network.cut(self.member(member_id).id, other)

    def crash(self, words: list[str]) -> None:
        member = self.member(words[0])
        if words[1:3] == ["at", "write"]:
            member.crash_at_persist = int(words[3])
            member.crash_keeps = words[4:] == ["kept"]
        else:
            self.cluster.crash(member, int(words[2]) if words[1:2] == ["kept"] else 0)

    def hold(self, words: list[str]) -> None:
        member = self.member(words[1])
        if words[0] == "disk":
            member.holds_disk = True
        else:
            member.holds_apply = True

    def sync(self, words: list[str]) -> None:
        batches = int(words[1]) if len(words) > 1 else None
        if not self.cluster.sync(self.member(words[0]), batches):
            raise StoryError(f"{words[0]} has nothing to sync")

    def release(self, words: list[str]) -> None:
        member = self.member(words[1])
        if words[0] == "disk":
            member.holds_disk = False
            self.cluster.sync(member)
        else:
            member.holds_apply = False
            self.cluster.apply(member)

    def session(self, words: list[str]) -> None:
        for member_id in words:
            member = self.member(member_id)
            self.cluster.clients.send_calls(member, [])
            self.cluster.settle()
            self.expect(member.client.session > 0, f"{member} has a session")

    def submit(self, words: list[str]) -> None:
        member = self.member(words[0])
        self.expect(member.client.session > 0, f"{member} has a session")
        calls = self.cluster.clients.submit(member, *words[1:])
        self.cluster.clients.send_calls(member, [call.number for call in calls])

    def append(self, words: list[str]) -> None:
        """Submit a change without a session. It is replicated normally, but never executed."""
        attempt = self.cluster.clients.next_attempt
        self.cluster.clients.next_attempt += 1
        group = Group(0, 1, 1, 1, encode_requests([words[1].encode()]))
        self.cluster.turn(self.member(words[0]), [events.SubmitLocal(attempt, group)])

    def give_up(self, words: list[str]) -> None:
        member = self.member(words[1])
        number = next(call.number for call in member.client.calls.values() if call.text == words[2])
        self.cluster.clients.give_up(member, number)

    def read(self, words: list[str]) -> None:
        call = self.cluster.clients.read(self.member(words[0]), lease=words[1:] == ["lease"])
        self.expect(call is not None, "the member knows a master")

    def disconnect(self, words: list[str]) -> None:
        name = self.member(words[0]).name
        for member_id in words[1:]:
            self.step(member_id, events.Disconnected(name))

    def diverge(self, words: list[str]) -> None:
        self.member(words[0]).machine.numbers.skew = 1

    # -- snapshots and corruption

    def snapshot(self, words: list[str]) -> None:
        member = self.member(words[0])
        half = words[1] if len(words) > 1 else ""
        if half == "alone":
            member.store.snapshots.clear()
        if half != "end":
            self.expect(self.cluster.begin_snapshot(member), f"{member} has applied something new")
        if half != "begin":
            self.cluster.finish_snapshot(member, alone=half == "alone")

    def spoil(self, words: list[str]) -> None:
        """Corrupt the newest snapshot, so that it can no longer be read."""
        store = self.member(words[0]).store
        self.expect(bool(store.snapshots), f"{words[0]} has a snapshot")
        store.snapshots.pop()

    def damage(self, words: list[str]) -> None:
        self._down(words[0]).store.salvage(int(words[1]) if words[1:] else 0)

    def lose(self, words: list[str]) -> None:
        self._down(words[0]).store.lose_tail(int(words[1]))

    def _down(self, member_id: str) -> Member:
        member = self.member(member_id)
        self.expect(not member.is_up, f"{member} is down")
        return member

    # -- membership

    def change(self, action: Action, words: list[str], priority: int = 1) -> None:
        """Request a membership change. ``words`` has the form ``MEMBER via MEMBER [force]``."""
        self.expect(words[1] == "via", "the command must include `via MEMBER`")
        via = self.member(words[2])
        force = words[3:] == ["force"]
        self.cluster.clients.change(via, action, words[0], priority=priority, force=force)

    def add(self, words: list[str]) -> None:
        learner = words[3:] == ["learner"]
        self.change(Action.ADD_LEARNER if learner else Action.ADD, words[:3])

    def priority(self, words: list[str]) -> None:
        self.change(Action.PRIORITY, [words[0], *words[2:]], int(words[1]))

    def transfer(self, words: list[str]) -> None:
        target = "" if words[0] == "anybody" else words[0]
        self.change(Action.TRANSFER, [target, *words[1:]])

    # -- settings

    def settings(self, words: list[str]) -> None:
        """Change the settings of all members created later, or of one member at its next start."""
        if "=" in words[0]:
            self.cluster.settings = changed(self.cluster.settings, words)
            return
        member = self.member(words[0])
        member.settings = changed(member.settings, words[1:])

    # -- clocks

    def wall(self, words: list[str]) -> None:
        """Set the offset of a member's wall clock from true time, in seconds."""
        self.member(words[0]).wall_skew = float(words[1])

    def clock(self, words: list[str]) -> None:
        """Make a member's monotonic clock jump. The member sees this in its next iteration."""
        member = self.member(words[0])
        member.clock_offset += float(words[1])
        if member.is_up:
            self.cluster.report_lease(member)

    def freeze(self, words: list[str]) -> None:
        """Advance time while a member and its clock are suspended."""
        self.cluster.now += float(words[1])
        self.clock([words[0], f"-{words[1]}"])

    # -- expectations

    def member(self, member_id: str) -> Member:
        if member_id not in self.cluster.by_id:
            raise StoryError(f"no member {member_id}")
        return self.cluster.by_id[member_id]

    def link(self, text: str) -> tuple[str, str]:
        source, arrow, target = text.partition("->")
        if not arrow:
            raise StoryError(f"a link must have the form a->b, got {text}")
        return self.member(source).id, self.member(target).id

    def place(self, link: tuple[str, str], kinds: list[str]) -> int:
        """Return the index of a message on a link, selected by kind or number, else the first."""
        if kinds and kinds[0].isdigit():
            if 0 < int(kinds[0]) <= len(self.cluster.network.links.get(link, ())):
                return int(kinds[0]) - 1
            raise StoryError(f"no message {kinds[0]} on {link[0]}->{link[1]}")
        for place, packet in enumerate(self.cluster.network.links.get(link, ())):
            if not kinds or packet.kind == kinds[0]:
                return place
        waiting = [packet.kind for packet in self.cluster.network.links.get(link, ())]
        raise StoryError(f"no such message on {link[0]}->{link[1]}: {waiting}")

    def expect(self, holds: bool, text: str) -> None:
        if not holds:
            raise StoryError(f"check failed: {text}")

    def equal(self, found: str, words: list[str]) -> None:
        self.expect(found == words[1], f"{words[0]} has {found}, not {words[1]}")

    def expect_master(self, words: list[str]) -> None:
        found = sorted(member.id for member in self.cluster.by_id.values() if member.serves)
        self.expect(found == sorted(words), f"masters are {found}, not {sorted(words)}")

    def expect_role(self, words: list[str]) -> None:
        role = Role(" ".join(words[1:]))
        found = self.member(words[0]).local.role
        self.expect(found is role, f"{words[0]} is {found}, not {role}")

    def expect_entry(self, words: list[str]) -> None:
        found = self.member(words[0]).local.log.ballot_at(int(words[1]))
        self.expect(str(found) == words[2], f"{words[0]} holds {words[1]}@{found}")

    def expect_state(self, words: list[str]) -> None:
        values = self.member(words[0]).machine.values
        found = [f"{name}={value}" for name, value in sorted(values.items())]
        self.expect(found == sorted(words[1:]), f"{words[0]} has {found}")

    def expect_same(self, words: list[str]) -> None:
        machines = [self.member(member_id).machine for member_id in words]
        found = {(machine.applied, machine.checksum) for machine in machines}
        self.expect(len(found) == 1, f"(applied, checksum) are {sorted(found)}")

    def expect_voters(self, words: list[str]) -> None:
        log = self.member(words[-1]).local.log
        found = [seat.id for seat in log.configuration.seats if seat.is_voter]
        self.expect(found == words[:-2], f"the voters at {words[-1]} are {found}")

    def expect_client(self, words: list[str]) -> None:
        client = self.member(words[0]).client
        calls = [*client.calls.values(), *client.ended.values()]
        found = [call.outcome or "waits" for call in calls if call.text == words[1]]
        wanted = " ".join(words[3:] if words[2] == "gives" else words[2:])
        self.expect(found == [wanted], f"the outcomes of {words[1]} are {found}")

    def expect_read(self, words: list[str]) -> None:
        found = list(self.member(words[0]).client.reads.values())[-1].outcome or "waits"
        self.expect(found == " ".join(words[1:]), f"the outcome of the read is {found}")

    def expect_said(self, words: list[str], *, present: bool) -> None:
        text = " ".join(words)
        said = any(text in " ".join(line.split()) for line in self.said)
        self.expect(said is present, f"{'said' if present else 'not said'}: {text}")

    def expect_under_way(self, words: list[str]) -> None:
        self.place(self.link(words[1]), words[2:])

    def expect_nothing(self, words: list[str]) -> None:
        waiting = [
            packet.kind for packet in self.cluster.network.links.get(self.link(words[0]), ())
        ]
        found = [kind for kind in waiting if not words[1:] or kind == words[1]]
        self.expect(not found, f"messages in flight: {found}")

    def expect_time(self, words: list[str]) -> None:
        found = self.member(words[0]).machine.time - WALL_START
        self.expect(
            float(words[1]) <= found <= float(words[3]), f"{words[0]} is at {found:.3f} seconds"
        )

    def expect_once(self, words: list[str]) -> None:
        for member in self.cluster.by_id.values():
            if member.is_up:
                times = sum(text == words[0] for *_, text in member.machine.executed)
                self.expect(times <= 1, f"{member} executed {words[0]} {times} times")
        done = sum(
            any(text == words[0] for *_, text in member.machine.executed)
            for member in self.cluster.by_id.values()
        )
        self.expect(done > 0, f"{words[0]} was executed")

    def expect_ballots(self, words: list[str]) -> None:
        found = [str(ballot) for ballot in sorted(self.cluster.ghost.masters)]
        self.expect(len(found) <= int(words[0]), f"the ballots with a master were {found}")

    def expect_recovering(self, words: list[str], *, recovering: bool) -> None:
        found = self.member(words[0]).local.recovering
        self.expect(found is recovering, f"{words[0]} is {'recovering' if found else 'intact'}")

    def expect_lease(self, words: list[str], *, held: bool) -> None:
        """Check whether a member holds a read lease according to its own clock."""
        member = self.member(words[0])
        now = self.cluster.now + member.clock_offset
        found = now >= member.local.now and member.running.master.reads.has_lease(now)
        self.expect(found is held, f"{words[0]} has {'a' if found else 'no'} lease")

    def expect_answer(self, words: list[str]) -> None:
        client = self.member(words[0]).client
        found = "it waits" if client.asked else client.answer
        wanted = " ".join(words[1:])
        self.expect(
            found == wanted if wanted == "ok" else wanted in found, f"the response is: {found}"
        )

    def expect_wins(self, words: list[str]) -> None:
        found = self.member(words[0]).running.master.ballot.instance
        self.expect(found == int(words[1]), f"{words[0]} was last master in instance {found}")


def tell(text: str) -> str:
    """Run a story, and return its text with the actual output.

    Raises:
        StoryError: A command or an expectation failed. The message names the line.
    """
    story = Story()
    lines: list[str] = []
    for number, line in enumerate(text.splitlines(), 1):
        if line.startswith("    "):
            continue
        lines.append(line)
        if line.startswith("> "):
            try:
                lines.extend("    " + said for said in story.command(line[2:]))
            except AssertionError as error:
                recent = "\n".join(["", *story.said[-5:], *story.cluster.transcript.told[-20:]])
                raise StoryError(f"line {number}, {line[2:]}: {error}{recent}") from error
    return "\n".join(lines) + "\n"
