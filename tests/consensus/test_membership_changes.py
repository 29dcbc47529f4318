"""The next step and the resulting configuration for each kind of membership change."""

import pytest
from msgspec.structs import replace

from clusterconsensus.consensus.membership_changes import (
    MAX_PRIORITY,
    Adopt,
    Ask,
    HandOver,
    MembershipChange,
    NextStep,
    PlanInput,
    Refuse,
    Settled,
    Wait,
    plan,
)
from clusterconsensus.consensus.messages import Action
from clusterconsensus.consensus.types import Configuration, Incarnation, Member, Seat, Standing
from tests.consensus.one import A, B, C, D, seat

LEARNER = Standing.LEARNER
THREE = Configuration((seat(A), seat(B), seat(C)), 1)
EVERYONE = (A, B, C, D)


def ask(
    action: Action,
    member_id: str,
    address: str = "",
    *,
    configuration: Configuration = THREE,
    alive: tuple[Incarnation, ...] = EVERYONE,
    disk_id: str = "",
    silent: bool = False,
    recovering: tuple[Incarnation, ...] = (),
    priority: int = 1,
    force: bool = False,
) -> NextStep:
    """The plan of master a."""
    change = MembershipChange(action, Member(member_id, address), priority, force)
    living, lost = frozenset(alive), frozenset(recovering)
    return plan(change, PlanInput(A, 7, configuration, living, disk_id, silent, lost))


def adopted(step: NextStep) -> Configuration:
    assert isinstance(step, Adopt), step
    assert step.configuration.previous_seq == 7
    assert step.configuration.seats == tuple(
        sorted(step.configuration.seats, key=lambda held: held.incarnation)
    )
    return step.configuration


def refused(step: NextStep) -> str:
    assert isinstance(step, Refuse), step
    return step.reason


def seated(configuration: Configuration, member_id: str) -> Seat:
    found = configuration.seat_of_id(member_id)
    assert found is not None
    return found


def with_learner(*, promoting: bool = False, removed: tuple[str, ...] = ()) -> Configuration:
    seats = (*THREE.seats, seat(D, LEARNER, promoting))
    return Configuration(seats, 1, None, tuple(Incarnation(name) for name in removed))


def test_new_member_is_identified_then_added_as_learner() -> None:
    assert ask(Action.ADD, "d", "d:1") == Ask()
    found = adopted(ask(Action.ADD, "d", "d:1", disk_id="1", priority=5))
    assert seated(found, "d") == Seat("d", "1", "d:1", LEARNER, True, 5)
    assert found.voters == (A, B, C)
    found = adopted(ask(Action.ADD_LEARNER, "d", "d:1", disk_id="1"))
    assert seated(found, "d") == Seat("d", "1", "d:1", LEARNER, False, 1)


def test_adding_existing_member_only_updates_promotion_flag() -> None:
    assert ask(Action.ADD, "b", "b:1") == Settled()
    waits = with_learner(promoting=True)
    stays = with_learner()
    assert isinstance(ask(Action.ADD, "d", "d:1", configuration=waits), Wait)
    assert seated(adopted(ask(Action.ADD, "d", "d:1", configuration=stays)), "d").promoting
    assert ask(Action.ADD_LEARNER, "d", "d:1", configuration=stays) == Settled()
    step = ask(Action.ADD_LEARNER, "d", "d:1", configuration=waits)
    assert not seated(adopted(step), "d").promoting
    assert "demote" in refused(ask(Action.ADD_LEARNER, "b", "b:1"))


def test_adding_member_with_new_disk_or_address_suggests_replace_or_move() -> None:
    assert "replace it" in refused(ask(Action.ADD, "b", "b:1", disk_id="2"))
    assert "move it" in refused(ask(Action.ADD, "b", "b:2"))


@pytest.mark.parametrize("action", [Action.ADD, Action.ADD_LEARNER])
def test_removed_incarnation_cannot_be_added_again(action: Action) -> None:
    """I3."""
    gone = Configuration(THREE.seats, 1, None, (D,))
    assert "empty directory" in refused(ask(action, "d", "d:1", configuration=gone, disk_id="1"))
    fresh = ask(action, "d", "d:1", configuration=gone, disk_id="2")
    assert adopted(fresh).removed == (D,)


def test_removal_is_recorded_and_idempotent() -> None:
    found = adopted(ask(Action.REMOVE, "b"))
    assert found.voters == (A, C)
    assert found.removed == (B,)
    assert ask(Action.REMOVE, "b", configuration=found) == Settled()
    assert "'z'" in refused(ask(Action.REMOVE, "z"))


@pytest.mark.parametrize("action", [Action.REMOVE, Action.DEMOTE])
def test_remove_and_demote_require_live_majority_of_remaining_voters(action: Action) -> None:
    """M9."""
    assert isinstance(ask(action, "c", alive=(A, B)), Adopt)
    step = ask(action, "b", alive=(A, B))
    assert isinstance(step, Refuse)
    assert step.passing, "whoever is silent may be heard in a moment"
    assert "'b'" in step.reason
    assert "force" in step.reason
    assert isinstance(ask(action, "b", alive=(A, B), force=True), Adopt)
    learner = with_learner()
    assert isinstance(ask(action, "d", configuration=learner, alive=()), Adopt | Settled)
    alone = Configuration((seat(A),), 1)
    assert "last voter" in refused(ask(action, "a", configuration=alone, force=True))


@pytest.mark.parametrize("action", [Action.REMOVE, Action.DEMOTE])
def test_recovering_voter_does_not_count_toward_live_majority(action: Action) -> None:
    """M9, W4: b acknowledges but cannot vote, so without c no successor to a could be elected."""
    step = ask(action, "c", recovering=(B,))
    assert isinstance(step, Refuse)
    assert step.passing, "it may be whole in a moment"
    assert "only 1 of 2" in step.reason
    assert isinstance(ask(action, "c", recovering=(B,), force=True), Adopt)
    assert isinstance(ask(action, "b", recovering=(B,)), Adopt), "it has no vote to take"


def test_replacing_recovering_member_is_refused() -> None:
    """W4: the member will recover, so replacing it requires force."""
    step = ask(Action.REPLACE, "b", "b:1", disk_id="2", recovering=(B,))
    assert "alive with its old disk" in refused(step)


def test_handover_is_rejected_as_configuration_change() -> None:
    with pytest.raises(ValueError, match="hand over to member 'b'"):
        ask(Action.TRANSFER, "b")


@pytest.mark.parametrize("action", [Action.REMOVE, Action.DEMOTE])
def test_removing_or_demoting_master_requires_handover(action: Action) -> None:
    """M7."""
    assert ask(action, "a") == HandOver()
    assert isinstance(ask(action, "a", alive=(A, B)), Refuse)


def test_change_leaving_no_electable_voter_is_refused() -> None:
    seats = tuple(replace(held, priority=int(held.id == "b")) for held in THREE.seats)
    only_b = Configuration(seats, 1)
    for action in (Action.REMOVE, Action.DEMOTE):
        assert "no master could be elected" in refused(
            ask(action, "b", configuration=only_b, force=True)
        )
    step = ask(Action.PRIORITY, "b", configuration=only_b, priority=0)
    assert "no master could be elected" in refused(step)
    assert isinstance(ask(Action.PRIORITY, "c", configuration=only_b, priority=0), Settled)


def test_demote_makes_learner_and_promote_marks_it_for_promotion() -> None:
    found = adopted(ask(Action.DEMOTE, "b"))
    assert found.voters == (A, C)
    assert seated(found, "b") == seat(B, LEARNER)
    assert ask(Action.DEMOTE, "b", configuration=found) == Settled()
    found = adopted(ask(Action.PROMOTE, "b", configuration=found))
    assert seated(found, "b").promoting
    assert isinstance(ask(Action.PROMOTE, "b", configuration=found), Wait)
    assert not seated(adopted(ask(Action.DEMOTE, "b", configuration=found)), "b").promoting
    assert ask(Action.PROMOTE, "b") == Settled()
    for action in (Action.PROMOTE, Action.DEMOTE):
        assert "'z'" in refused(ask(action, "z"))


def test_replace_swaps_old_incarnation_for_learner_in_one_step() -> None:
    """M2: the old vote is removed, and the new one is added only after catch-up."""
    assert ask(Action.REPLACE, "c", "c:2") == Ask()
    alive = (A, B)
    before = Configuration(tuple(replace(held, priority=3) for held in THREE.seats), 1)
    step = ask(Action.REPLACE, "c", "c:2", configuration=before, alive=alive, disk_id="2")
    found = adopted(step)
    assert found.voters == (A, B)
    assert found.removed == (C,)
    assert seated(found, "c") == Seat("c", "2", "c:2", LEARNER, True, 3)
    again = ask(Action.REPLACE, "c", "c:2", configuration=found, alive=alive, disk_id="2")
    assert isinstance(again, Wait)
    back = found.with_seat(replace(seated(found, "c"), standing=Standing.VOTER, promoting=False), 8)
    assert ask(Action.REPLACE, "c", "c:2", configuration=back, disk_id="2") == Settled()
    step = ask(Action.REPLACE, "c", "c:2", configuration=back, alive=alive, disk_id="1")
    assert "empty directory" in refused(step)


def test_a_learner_is_replaced_by_a_learner() -> None:
    step = ask(Action.REPLACE, "d", "d:1", configuration=with_learner(), alive=(), disk_id="2")
    found = adopted(step)
    assert seated(found, "d") == Seat("d", "2", "d:1", LEARNER, False)
    assert ask(Action.REPLACE, "d", "d:1", configuration=found, disk_id="2") == Settled()


def test_replacing_live_member_requires_force() -> None:
    step = ask(Action.REPLACE, "c", "c:1", disk_id="2")
    assert isinstance(step, Refuse)
    assert step.passing
    assert "alive" in step.reason
    assert adopted(ask(Action.REPLACE, "c", "c:1", disk_id="2", force=True)).voters == (A, B)
    assert ask(Action.REPLACE, "a", "a:2", disk_id="2", force=True) == HandOver()
    assert "'z'" in refused(ask(Action.REPLACE, "z", "z:1"))


def test_move_changes_address_and_keeps_voters() -> None:
    """I5."""
    assert ask(Action.MOVE, "b", "b:1") == Settled()
    assert ask(Action.MOVE, "b", "b:2") == Ask()
    for known in (
        ask(Action.MOVE, "b", "b:2", disk_id="1"),
        ask(Action.MOVE, "b", "b:2", silent=True),
    ):
        assert seated(adopted(known), "b") == replace(seat(B), address="b:2")
        assert adopted(known).voters == THREE.voters
    assert "another disk" in refused(ask(Action.MOVE, "b", "b:2", disk_id="2"))
    assert "'c'" in refused(ask(Action.MOVE, "b", "c:1"))
    assert isinstance(ask(Action.MOVE, "a", "a:2"), Adopt), "the master does not ask itself"
    assert "'z'" in refused(ask(Action.MOVE, "z", "z:1"))


def test_priority_change_is_applied_only_within_valid_range() -> None:
    found = adopted(ask(Action.PRIORITY, "b", priority=9))
    assert seated(found, "b") == replace(seat(B), priority=9)
    assert ask(Action.PRIORITY, "b", configuration=found, priority=9) == Settled()
    for wrong in (-1, MAX_PRIORITY + 1):
        assert str(wrong) in refused(ask(Action.PRIORITY, "b", priority=wrong))
        assert str(wrong) in refused(ask(Action.ADD, "d", "d:1", disk_id="1", priority=wrong))
    assert "'z'" in refused(ask(Action.PRIORITY, "z"))


@pytest.mark.parametrize("action", sorted({*Action} - {Action.TRANSFER, Action.RESET_CLOCK}))
def test_each_step_changes_at_most_one_voter(action: Action) -> None:
    """M2."""
    for member_id in "bd":
        for promoting in (False, True):
            step = ask(
                action,
                member_id,
                "x:1" if action in (Action.MOVE, Action.REPLACE) else f"{member_id}:1",
                configuration=with_learner(promoting=promoting),
                alive=(A, B, C),
                disk_id="2" if action is Action.REPLACE else "1",
                priority=4,
                force=True,
            )
            if isinstance(step, Adopt):
                before, after = THREE.voters, step.configuration.voters
                assert len({*before} ^ {*after}) <= 1


def test_each_membership_change_has_distinct_description() -> None:
    member = Member("d", "d:1")
    said = {action: str(MembershipChange(action, member, 3)) for action in Action}
    assert said[Action.ADD] == "add member d (d:1)"
    assert said[Action.PRIORITY] == "give member 'd' the priority 3"
    assert str(MembershipChange(Action.TRANSFER, Member("", ""))) == "hand over to another voter"
    assert len(set(said.values())) == len(Action)
    assert said.pop(Action.RESET_CLOCK) == "reset the clock"
    assert all("'d'" in text or "d (d:1)" in text for text in said.values())
