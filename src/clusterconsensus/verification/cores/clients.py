"""The requests of the core harness's clients, and the handling of their responses.

A client waits for each call until the outcome arrives or the call is timed out. As in a real
participant, the responses to its attempts determine whether a timed-out call is "unknown" or "not
applied". Clients do not resend automatically.
"""

from collections.abc import Callable, Sequence

from clusterconsensus.consensus import events, messages
from clusterconsensus.consensus.messages import Action, Refusal
from clusterconsensus.consensus.types import (
    NO_MEMBER,
    Incarnation,
)
from clusterconsensus.consensus.types import Member as Peer
from clusterconsensus.simulation.checkers.invariants import InvariantChecker
from clusterconsensus.simulation.report.describe import (
    describe_change,
)
from clusterconsensus.verification.cores.machine import Done, Opened
from clusterconsensus.verification.cores.member import Member, ReadCall, SubmitCall
from clusterconsensus.verification.cores.network import Network


class Clients:
    """The clients of all members. The state of each is in ``Member.client``.

    Arguments:
        turn: Runs a driver iteration of a member, for a request to a local master.
    """

    def __init__(
        self,
        network: Network,
        ghost: InvariantChecker,
        turn: Callable[[Member, list[events.Event]], None],
    ) -> None:
        self.network = network
        self.transcript = network.transcript
        self.ghost = ghost
        self.turn = turn
        self.next_attempt = 1

    def submit(self, member: Member, *texts: str) -> list[SubmitCall]:
        """Queue changes at a member's client. The next ``send_calls`` sends them."""
        return [member.client.new_call(text) for text in texts]

    def send_calls(self, member: Member, numbers: Sequence[int] | None = None) -> None:
        """Send calls (by default, all pending ones) to the master that the member knows."""
        client = member.client
        leader = member.leader if member.is_up else None
        if leader is None or (not client.calls and numbers is None):
            return
        if not client.session:
            if leader == member.name:
                self.turn(member, [events.OpenSessionLocal(client.nonce)])
            else:
                self.network.post_packet(member, leader, messages.OpenSession(client.nonce))
            return
        chosen = sorted(client.calls) if numbers is None else list(numbers)
        runs: list[list[int]] = []
        size = 0
        for number in chosen:
            length = len(client.calls[number].text)
            if (
                not runs
                or number != runs[-1][-1] + 1
                or size + length > member.settings.max_batch_bytes
            ):
                runs.append([])
                size = 0
            runs[-1].append(number)
            size += length
        for run in runs:
            self._send_group(member, leader, run)

    def _send_group(self, member: Member, leader: Incarnation, numbers: list[int]) -> None:
        if not member.is_up or any(number not in member.client.calls for number in numbers):
            return  # sending an earlier group crashed the member or completed these calls
        attempt = self.next_attempt
        self.next_attempt += 1
        group = member.client.group(numbers, attempt)
        if leader == member.name:
            self.turn(member, [events.SubmitLocal(attempt, group)])
        else:
            self.network.post_packet(member, leader, messages.Submit(attempt, group))

    def give_up(self, member: Member, number: int) -> None:
        """Time out a call. It counts as not applied only if every attempt was refused."""
        client = member.client
        call = client.calls[number]
        if call.open_attempts:
            client.end(number, "unknown")
        else:
            client.end(number, "not applied")
            self.ghost.history.never.add((client.session, number))

    def on_submit_reply(self, member: Member, message: messages.SubmitReply) -> None:
        client = member.client
        numbers = client.attempts.get(message.attempt, ())
        if message.refusal is not Refusal.NONE:
            client.attempts.pop(message.attempt, None)
            for number in numbers:
                if number in client.calls:
                    client.calls[number].open_attempts.discard(message.attempt)
            self.transcript.say(f"client of {member}: refused, {message.refusal.name}")
            return
        if not numbers:
            return  # the attempt belongs to an earlier process or an expired session
        for number, outcome in zip(numbers, message.outcomes, strict=True):
            self._end_call(member, number, outcome)

    def _end_call(self, member: Member, number: int, outcome: bytes | None) -> None:
        client = member.client
        text = "session expired" if outcome is None else outcome.decode()
        call = client.end(number, text)
        if call is None:
            return
        self.transcript.say(f"client of {member}: {call.text} gives {text}")
        if outcome is None:
            self._expire(member)
        if outcome is not None and outcome != b"stale":
            seq = self.ghost.history.executed.get((client.session, number))
            if seq is None:
                raise AssertionError(f"D10: {call.text} returned {text}, but was not executed")
            self.ghost.history.on_acknowledged(seq)

    def _expire(self, member: Member) -> None:
        """Fail the pending calls of an expired session, whose outcomes are no longer available."""
        client = member.client
        for number in tuple(client.calls):
            client.end(number, "session expired")
        client.session = 0
        client.nonce += 1
        client.attempts.clear()

    def on_done(self, member: Member, done: Done) -> None:
        if done.session == member.client.session:
            for number, outcome in enumerate(done.outcomes, done.first):
                self._end_call(member, number, outcome)
        origins = member.running.master.origins.get(done.seq)
        if origins is None:
            return
        origin = origins[done.place]
        if origin.source != NO_MEMBER:
            reply = messages.SubmitReply(origin.attempt, Refusal.NONE, done.outcomes)
            self.network.post_packet(member, origin.source, reply)

    def on_opened(self, member: Member, opened: Opened) -> None:
        if opened.owner == member.name:
            self.on_session(member, opened.nonce, opened.session)
        for origin in member.running.master.origins.get(opened.seq, ()):
            if origin.source != NO_MEMBER:
                reply = messages.SessionOpened(opened.nonce, opened.session)
                self.network.post_packet(member, origin.source, reply)

    def on_session(self, member: Member, nonce: int, session: int) -> None:
        client = member.client
        if nonce == client.nonce and session and not client.session:
            client.session = session

    def read(self, member: Member, *, lease: bool = False) -> ReadCall | None:
        """Start a read at a member's client. Return None if the member knows no master."""
        leader = member.leader
        if leader is None:
            return None
        client = member.client
        call = ReadCall(client.new_nonce(), self.ghost.history.floor)
        client.reads[call.nonce] = call
        if leader == member.name:
            self.turn(member, [events.ReadLocal(call.nonce, lease)])
        else:
            question = member.running.read_question(call.nonce, lease=lease)
            self.network.post_packet(member, leader, question)
        return call

    def on_read_tell(self, member: Member, nonce: int, granted: bool, seq: int) -> None:
        for call in list(member.client.reads.values()):
            if call.nonce == nonce and not call.outcome:
                if granted:
                    call.wanted = seq
                else:
                    call.outcome = "refused"
                    self.transcript.say(f"client of {member}: the read is refused")
        self.serve_reads(member)

    def serve_reads(self, member: Member) -> None:
        machine = member.machine
        for call in member.client.reads.values():
            if call.outcome or call.wanted is None or machine.applied < call.wanted:
                continue
            values = " ".join(f"{name}={value}" for name, value in sorted(machine.values.items()))
            call.outcome = values or "nothing"
            self.transcript.say(f"client of {member}: reads {call.outcome}")
            if machine.applied < call.floor:
                raise AssertionError(
                    f"I-16: {member} read at sequence {machine.applied}, but {call.floor} was "
                    "acknowledged"
                )
            self.ghost.history.on_acknowledged(machine.applied)

    def add(self, via: Member, member: Member) -> int:
        """Request through ``via`` that a member be added, and return the request number."""
        return self.change(via, Action.ADD, member.id)

    def change(
        self,
        via: Member,
        action: Action,
        member_id: str,
        *,
        priority: int = 1,
        force: bool = False,
    ) -> int:
        """Request a membership change or a handover through ``via``; return the request number."""
        nonce = via.client.new_nonce()
        message = messages.ChangeMember(nonce, action, member_id, member_id, priority, force)
        via.client.asked[nonce] = "adding" if action is Action.ADD else describe_change(message)
        leader = via.leader
        if leader == via.name:
            peer = Peer(member_id, member_id)
            self.turn(via, [events.ChangeMemberLocal(nonce, action, peer, priority, force)])
        elif leader is None:
            self.on_changed(via, nonce, "no master is known")
        else:
            self.network.post_packet(via, leader, message)
        return nonce

    def on_changed(self, member: Member, nonce: int, refusal: str) -> None:
        """Complete a membership request, unless it was made before the last restart."""
        what = member.client.asked.pop(nonce, "")
        if what:
            member.client.answer = refusal or "ok"
            self.transcript.say(f"client of {member}: {what}: {refusal or 'ok'}")
