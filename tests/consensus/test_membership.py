"""Membership requests on the master: identity checks, one configuration at a time, and
responses.
"""

import math

import pytest

from clusterconsensus.consensus import effects, events
from clusterconsensus.consensus.effects import Effect
from clusterconsensus.consensus.membership import MAX_REQUESTS
from clusterconsensus.consensus.messages import (
    Accept,
    Accepted,
    Action,
    AddMember,
    ChangeMember,
    Identify,
    Identity,
    MembershipReply,
    ProbeReply,
    Promise,
    Refusal,
)
from clusterconsensus.consensus.types import Incarnation, Member, Position, Standing
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.settings import Settings
from clusterconsensus.verification.cores.story import Story
from tests.consensus.one import FIRST, A, B, C, D, One, of_kind, sent

NEW = Member("d", "d:1")


def led(settings: Settings | None = None) -> One:
    one = One(settings=settings)
    one.lead()
    return one


def ask(one: One, member: Member = NEW, nonce: int = 1) -> list[Effect]:
    return one.turn(events.ChangeMemberLocal(nonce, Action.ADD, member))


def asked_nonce(found: list[Effect]) -> int:
    (contact,) = of_kind(found, effects.Contact)
    assert isinstance(contact.message, Identify)
    return contact.message.nonce


def ended(found: list[Effect]) -> effects.MembershipDone:
    (done,) = of_kind(found, effects.MembershipDone)
    return done


def catch_up(one: One, *names: Incarnation) -> list[Effect]:
    found: list[Effect] = []
    for name in names:
        match, number = one.local.log.last_seq, one.replica.master._round
        found += one.receive(name, Accepted(one.ballot, match, number, 0, 0, FEATURE_LEVEL))
    return found + one.turn()


def test_a_member_is_identified_added_and_promoted() -> None:
    one = led()
    found = ask(one)
    contact = of_kind(found, effects.Contact)[0]
    assert contact.to == NEW
    one.receive(D, Identity(asked_nonce(found), ""))
    seat = one.local.log.configuration.seat(D)
    assert seat is not None
    assert (seat.standing, seat.promoting) == (Standing.LEARNER, True)
    assert list(one.local.log.voters) == [A, B, C]
    catch_up(one, B)
    one.tick(0.1)
    catch_up(one, B, D)
    assert list(one.local.log.voters) == [A, B, C, D]
    # It counts from now on: two of four cannot commit.
    assert not of_kind(catch_up(one, B), effects.MembershipDone)
    assert ended(catch_up(one, C)) == effects.MembershipDone(1, "")


def test_add_is_refused_if_different_member_responds_at_address() -> None:
    one = led()
    nonce = asked_nonce(ask(one))
    done = ended(one.receive(Incarnation("z@1"), Identity(nonce, "")))
    assert "'z'" in done.refusal
    assert one.local.log.configuration_seq == 1


def test_a_member_of_another_cluster_is_refused() -> None:
    one = led()
    nonce = asked_nonce(ask(one))
    assert "another cluster" in ended(one.receive(D, Identity(nonce, "c2"))).refusal


def test_identity_response_with_wrong_nonce_is_ignored() -> None:
    one = led()
    nonce = asked_nonce(ask(one))
    assert not of_kind(one.receive(D, Identity(nonce + 1, "")), effects.MembershipDone)
    assert one.local.log.configuration_seq == 1


def test_adding_existing_voter_succeeds() -> None:
    one = led()
    ask(one, Member("b", "b:1"))
    one.tick(0.1)
    assert ended(catch_up(one, B)) == effects.MembershipDone(1, "")


def test_adding_existing_voter_with_different_disk_is_refused() -> None:
    one = led()
    nonce = asked_nonce(ask(one, Member("c", "c:1")))
    done = ended(one.receive(Incarnation("c@another"), Identity(nonce, "")))
    assert "another disk" in done.refusal


def test_a_known_member_at_another_address_is_refused() -> None:
    one = led()
    assert "b:1" in ended(ask(one, Member("b", "elsewhere:1"))).refusal


def test_duplicate_membership_request_is_queued_once() -> None:
    one = led()
    ask(one)
    one.receive(B, AddMember(1, "e", "e:1"))
    one.receive(B, AddMember(1, "e", "e:1"))
    assert len(one.replica.membership._requests) == 2


def test_non_master_refuses_membership_request_as_retryable() -> None:
    one = One()
    done = ended(ask(one))
    assert done.retryable
    assert sent(one.receive(B, AddMember(1, "e", "e:1")), MembershipReply)[0].retryable


def test_pending_membership_requests_are_limited() -> None:
    one = led()
    for nonce in range(MAX_REQUESTS):
        ask(one, Member(f"m{nonce}", f"m{nonce}:1"), nonce)
    assert str(MAX_REQUESTS) in ended(ask(one, NEW, 999)).refusal


def test_configuration_change_waits_for_first_commit_of_new_master() -> None:
    one = One()
    one.now = one.replica.election.deadline
    one.tick()
    candidacy = one.replica.election.candidacy
    assert candidacy is not None
    ballot = candidacy.ballot
    one.receive(B, ProbeReply(ballot, Refusal.NONE, FIRST, Position(FIRST, 1)))
    one.receive(B, Promise(ballot, Refusal.NONE, ballot, Position(FIRST, 1)))
    one.receive(D, Identity(asked_nonce(ask(one)), ""))
    assert one.local.log.configuration_seq == 1
    one.receive(B, Accepted(ballot, 2, 1, 0, 0))
    one.turn()
    assert one.local.log.configuration_seq == 3


def test_configuration_change_waits_for_previous_one_to_commit() -> None:
    one = led()
    one.receive(D, Identity(asked_nonce(ask(one)), ""))
    other = Incarnation("e@1")
    one.receive(other, Identity(asked_nonce(ask(one, Member("e", "e:1"), 2)), ""))
    assert one.local.log.configuration.seat(other) is None
    catch_up(one, B)
    assert one.local.log.configuration.seat(other) is not None


def test_a_learner_that_is_slow_or_silent_is_not_promoted() -> None:
    one = led()
    one.receive(D, Identity(asked_nonce(ask(one)), ""))
    catch_up(one, B)
    for _ in range(15):
        one.tick(0.1)
        catch_up(one, B, C)
    assert list(one.local.log.voters) == [A, B, C]
    match, number = one.local.log.last_seq, one.replica.master._round
    one.receive(D, Accepted(one.ballot, match, number, 0, 0))  # a round longer than E
    assert list(one.local.log.voters) == [A, B, C]
    one.tick(0.1)
    catch_up(one, B, C, D)
    assert list(one.local.log.voters) == [A, B, C, D]


def test_learner_is_not_promoted_while_too_few_voters_are_alive() -> None:
    one = led()
    one.receive(D, Identity(asked_nonce(ask(one)), ""))
    catch_up(one, B)
    one.now += 1.0
    one.tick()
    number = one.replica.master._round
    one.receive(D, Accepted(one.ballot, 3, number, 0, 0))
    # Only a and d responded recently: two of four are not a majority.
    assert list(one.local.log.voters) == [A, B, C]


@pytest.mark.parametrize("known", [False, True])
def test_membership_deadline_is_never_in_the_past(known: bool) -> None:
    one = led(Settings(read_timeout_seconds=2.0))
    found = ask(one)
    if known:
        one.receive(D, Identity(asked_nonce(found), ""))
    for _ in range(80):
        assert one.replica.deadline > one.now - 1e-9
        one.tick(max(0.0, one.replica.deadline - one.now))
        catch_up(one, B, C)
    assert one.replica.membership.deadline == math.inf


def test_adding_unresponsive_member_times_out() -> None:
    one = led(Settings(read_timeout_seconds=2.0))
    ask(one)
    found: list[Effect] = []
    for _ in range(30):
        found += one.tick(0.1)
        found += catch_up(one, B)
    done = ended(found)
    assert done.retryable
    assert "did not answer" in done.refusal


def test_pending_requests_fail_as_retryable_when_master_steps_down() -> None:
    one = led()
    ask(one)
    one.receive(B, AddMember(4, "e", "e:1"))
    found = one.tick(1.5)
    assert ended(found).retryable
    assert sent(found, MembershipReply)[0].retryable


def test_learner_that_caught_up_then_fell_behind_is_not_promoted() -> None:
    """M4: the latest round counts, even while the previous configuration is uncommitted."""
    one = led()
    one.receive(D, Identity(asked_nonce(ask(one)), ""))
    behind = one.local.log.last_seq - 1  # B and C lack the learner's configuration
    catch_up(one, D)
    catch_up(one, D)
    assert one.replica.membership.promotion._ready == {D}

    def hear(name: Incarnation, match: int) -> None:
        number = one.replica.master._round
        one.receive(name, Accepted(one.ballot, match, number, 0, 0))

    stuck = one.local.log.last_seq
    one.turn(events.OpenSessionLocal(1))  # an entry that D does not get
    one.turn()
    for _ in range(30):
        one.tick(0.1)
        for name, match in ((B, behind), (C, behind), (D, stuck)):
            hear(name, match)
    assert one.local.leads
    assert one.local.log.last_seq > stuck
    catch_up(one, B)
    assert one.local.log.configuration_seq <= one.local.commit
    assert list(one.local.log.voters) == [A, B, C]
    catch_up(one, D)  # the long round ends
    catch_up(one, D)  # a quick one
    assert list(one.local.log.voters) == [A, B, C, D]


def test_identity_nonces_are_unique_across_requests_and_restarts() -> None:
    asked = []
    for rng in (0.25, 0.5):
        one = led()
        one.chance = rng
        asked.append(asked_nonce(ask(one, NEW, 1)))
        asked.append(asked_nonce(ask(one, Member("e", "e:1"), 2)))
    assert len(set(asked)) == 4


# -- other changes


def change(
    one: One, action: Action, member_id: str, nonce: int = 1, *, force: bool = False
) -> list[Effect]:
    member = Member(member_id, "")
    return one.turn(events.ChangeMemberLocal(nonce, action, member, 1, force))


def accepts_to(found: list[Effect], name: Incarnation) -> list[Accept]:
    return [
        effect.message
        for effect in found
        if isinstance(effect, effects.Send)
        and name in effect.to
        and isinstance(effect.message, Accept)
    ]


def heard(settings: Settings | None = None) -> One:
    """A master whose followers hold everything."""
    one = led(settings)
    one.tick(0.1)
    catch_up(one, B, C)
    return one


def test_removal_commits_with_majority_of_remaining_voters() -> None:
    one = heard()
    assert not of_kind(change(one, Action.REMOVE, "c"), effects.MembershipDone)
    assert list(one.local.log.voters) == [A, B], "in force at once (M1)"
    assert one.local.log.configuration.removed == (C,)
    assert not of_kind(catch_up(one, C), effects.MembershipDone), "it counts no more (M5)"
    assert ended(catch_up(one, B)) == effects.MembershipDone(1, "")
    assert ended(change(one, Action.REMOVE, "c", 2)) == effects.MembershipDone(2, "")
    seq = one.local.log.configuration_seq
    one.receive(C, Identity(asked_nonce(ask(one, Member("c", "c:1"), 3)), "c1"))
    assert one.local.log.configuration_seq == seq
    one.receive(Incarnation("c@2"), Identity(asked_nonce(ask(one, Member("c", "c:1"), 4)), ""))
    assert one.local.log.configuration.seat(Incarnation("c@2")) is not None


def test_replication_to_removed_member_continues_until_it_learns_of_commit() -> None:
    """M8."""
    one = heard()
    change(one, Action.REMOVE, "c")
    seq = one.local.log.configuration_seq
    catch_up(one, C)  # it holds the entry, and cannot know what the others do
    assert C in one.replica.master.keep_sending
    catch_up(one, B)
    catch_up(one, C)  # of a round that began before
    assert C in one.replica.master.keep_sending
    reported = accepts_to(one.tick(0.1), C)
    assert max(accept.commit for accept in reported) >= seq
    assert C in one.replica.master.progress
    catch_up(one, C)
    assert one.replica.master.keep_sending == {}
    assert C not in one.replica.master.progress
    assert not accepts_to(one.tick(0.1), C)


def test_replication_to_unresponsive_removed_member_times_out() -> None:
    one = heard()
    one.receive(B, ChangeMember(1, Action.REMOVE, "c"))
    for _ in range(98):
        one.tick(0.1)
        catch_up(one, B)
    assert accepts_to(one.tick(0.1), C)
    for _ in range(3):
        one.tick(0.1)
        catch_up(one, B)
    assert not accepts_to(one.tick(0.1), C)
    assert one.replica.master.keep_sending == {}


def test_removal_leaving_too_few_live_voters_waits_then_is_refused() -> None:
    """M9."""
    one = heard()
    one.now += 1.0
    one.tick()
    catch_up(one, B)
    found = change(one, Action.REMOVE, "b")
    assert not of_kind(found, effects.MembershipDone), "c may be heard in a moment"
    for _ in range(13):
        found += one.tick(0.1)
        found += catch_up(one, B)
    done = ended(found)
    assert not done.retryable
    assert "force" in done.refusal
    assert one.local.log.configuration_seq == 1
    change(one, Action.REMOVE, "b", 2, force=True)
    assert list(one.local.log.voters) == [A, C]


def test_disconnected_voter_does_not_count_as_alive() -> None:
    """Else the next configuration could wait for a process that has just died."""
    one = heard()
    one.turn(events.Disconnected(C))
    found = change(one, Action.REMOVE, "b")
    assert one.local.log.configuration_seq == 1
    assert not of_kind(found, effects.MembershipDone)
    catch_up(one, C)
    assert list(one.local.log.voters) == [A, C]


def test_pending_removal_proceeds_when_enough_voters_respond() -> None:
    one = led()
    one.tick(0.1)
    catch_up(one, B)
    change(one, Action.REMOVE, "b")
    assert list(one.local.log.voters) == [A, B, C]
    catch_up(one, C)
    assert list(one.local.log.voters) == [A, C]


def test_conflicting_membership_request_waits_for_earlier_one() -> None:
    one = heard()
    change(one, Action.DEMOTE, "c", 1)
    change(one, Action.PROMOTE, "c", 2)
    assert list(one.local.log.voters) == [A, B]
    done = of_kind(catch_up(one, B), effects.MembershipDone)
    assert done == [effects.MembershipDone(1, "")]
    seat = one.local.log.configuration.seat(C)
    assert seat is not None
    assert seat.promoting
    for _ in range(4):
        one.tick(0.1)
        done += of_kind(catch_up(one, B, C), effects.MembershipDone)
    assert done == [effects.MembershipDone(1, ""), effects.MembershipDone(2, "")]
    assert list(one.local.log.voters) == [A, B, C]


def test_slow_promotion_is_not_undone_by_later_demote_request() -> None:
    one = heard()
    change(one, Action.DEMOTE, "c", 1)
    catch_up(one, B)
    change(one, Action.PROMOTE, "c", 2)
    seq = one.local.log.configuration_seq
    catch_up(one, B)
    change(one, Action.DEMOTE, "c", 3)
    for _ in range(3):
        one.tick(0.1)
        catch_up(one, B)
    assert one.local.log.configuration_seq == seq, "c has not caught up, and is still wanted to"
    found: list[Effect] = []
    for _ in range(6):
        one.tick(0.1)
        found += catch_up(one, B, C)
    assert of_kind(found, effects.MembershipDone) == [
        effects.MembershipDone(2, ""),
        effects.MembershipDone(3, ""),
    ]
    assert list(one.local.log.voters) == [A, B]


def test_recovering_learner_is_not_promoted() -> None:
    one = heard()
    one.receive(D, Identity(asked_nonce(ask(one)), ""))
    catch_up(one, B, C)

    def hear(recovering: bool) -> None:
        match, number = one.local.log.last_seq, one.replica.master._round
        level = FEATURE_LEVEL
        one.receive(D, Accepted(one.ballot, match, number, 0, 0, level, False, recovering))

    for _ in range(3):
        one.tick(0.1)
        catch_up(one, B)
        hear(True)
    assert list(one.local.log.voters) == [A, B, C]
    hear(False)
    assert list(one.local.log.voters) == [A, B, C, D]


def test_address_change_succeeds_whether_or_not_member_responds() -> None:
    one = heard()
    moved = Member("c", "elsewhere:1")
    found = one.turn(events.ChangeMemberLocal(1, Action.MOVE, moved))
    assert of_kind(found, effects.Contact)[0].to == moved
    one.receive(C, Identity(asked_nonce(found), "c1"))
    seat = one.local.log.configuration.seat(C)
    assert seat is not None
    assert seat.address == "elsewhere:1"
    assert ended(catch_up(one, B)).refusal == ""
    back = Member("c", "c:1")
    found = one.turn(events.ChangeMemberLocal(2, Action.MOVE, back))
    for _ in range(13):
        found += one.tick(0.1)
        found += catch_up(one, B, C)
    assert ended(found).refusal == ""
    assert all(effect.to == back for effect in of_kind(found, effects.Contact))


def test_member_is_replaced_once_its_old_incarnation_stops_responding() -> None:
    one = heard()
    again = Incarnation("c@2")
    found = one.turn(events.ChangeMemberLocal(1, Action.REPLACE, Member("c", "c:1")))
    one.receive(again, Identity(asked_nonce(found), ""))
    assert one.local.log.configuration_seq == 1
    for _ in range(11):
        one.tick(0.1)
        catch_up(one, B)
    assert list(one.local.log.voters) == [A, B]
    assert one.local.log.configuration.removed == (C,)
    found = catch_up(one, B)
    for _ in range(4):
        one.tick(0.1)
        found += catch_up(one, B, again)
    assert ended(found) == effects.MembershipDone(1, "")
    assert list(one.local.log.voters) == [A, B, again]


def test_replacing_live_member_is_refused() -> None:
    one = heard()
    found = one.turn(events.ChangeMemberLocal(1, Action.REPLACE, Member("c", "c:1")))
    one.receive(Incarnation("c@2"), Identity(asked_nonce(found), ""))
    found = []
    for _ in range(13):
        found += one.tick(0.1)
        found += catch_up(one, B, C)
    assert "alive" in ended(found).refusal
    assert one.local.log.configuration_seq == 1


def test_removing_lagging_learner_discards_its_promotion_tracking() -> None:
    story = Story()
    for line in ("cluster a b c", "elect a", "machine d", "add d via a", "run 0.05", "isolate d"):
        story.command(line)
    promotion = story.member("a").replica.membership.promotion
    assert promotion.measures
    for line in ("run 15", "remove d via a", "run 3"):
        story.command(line)
    assert not promotion.measures
