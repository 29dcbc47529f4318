"""The rules for declared versions (V8), acknowledged results (V9) and the vote (V10)."""

from unittest.mock import Mock

import pytest

from clusterconsensus.consensus import events, versions
from clusterconsensus.consensus.messages import Acknowledged, Build, Condition
from clusterconsensus.consensus.progress import Progress
from clusterconsensus.consensus.trust import LIBRARY_PROGRAM, certain, likely
from clusterconsensus.consensus.types import Ballot
from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.runtime.versions.repair import vote
from clusterconsensus.runtime.versions.repair.acknowledged import check_acknowledged
from clusterconsensus.runtime.versions.repair.summary import NoDigests, Summary, WholeDigests
from tests.consensus.one import A, B, C, One, noop

PROGRAM = 7


def local_state(version=3, in_force=0, **options):
    local = One(noop(2, Ballot(2, B)), **options).local
    local.build, local.version, local.program = Build(version), in_force, PROGRAM
    return local


def follower(local, version=3, **fields):
    progress = Progress(1, local.now)
    own = {"probing": False, "level": FEATURE_LEVEL, "program": PROGRAM, "build": Build(version)}
    for name, value in (own | fields).items():
        setattr(progress.copy if hasattr(progress.copy, name) else progress, name, value)
    return progress


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        (Build(), Build(1, 1, packages=5), True),
        (Build(2, 1), Build(2, 1), True),
        (Build(2, 1), Build(3, 1), False),
        (Build(2, 1), Build(2, 2), False),
    ],
)
def test_builds_declare_the_same_if_both_ends_of_their_ranges_agree(one, other, is_same):
    assert versions.declares_same(one, other) == versions.declares_same(other, one) == is_same


@pytest.mark.parametrize(
    ("version", "silent_timeouts", "fields", "supported"),
    [
        (2, 0.9, {}, 2),
        (0, 0, {}, 1),
        (2, 1, {}, 0),
        (2, 0, {"probing": True}, 0),
        (2, 0, {"condition": Condition.UNCOMPARED}, 0),
    ],
)
def test_only_a_present_and_confirmed_member_supports_a_version(
    version, silent_timeouts, fields, supported
):
    local = local_state()
    contact_at = local.now - silent_timeouts * local.settings.election_timeout_seconds
    followers = {B: follower(local, version, contact_at=contact_at, **fields)}
    assert versions.supported_versions(local, followers) == {A: 3, B: supported}


@pytest.mark.parametrize(
    ("in_force", "supported", "named"),
    [
        (0, (1, 1, 1), {}),
        (0, (2, 1, 2), {"b": 1}),
        (2, (2, 2, 2), {}),
        (2, (2, 3, 1), {"a": 2, "c": 1}),
    ],
)
def test_members_hold_back_only_a_version_that_another_has(in_force, supported, named):
    local = local_state(supported[0], in_force)
    followers = {B: follower(local, supported[1]), C: follower(local, supported[2])}
    assert versions.holding_back(local, followers) == named


@pytest.mark.parametrize(("own", "reported"), [(3, 2), (2, 3)])
def test_first_version_is_the_lowest_of_the_members_that_have_reported(own, reported):
    local = local_state(own)
    followers = {B: follower(local, reported), C: follower(local, 0, level=0)}
    assert versions.first_version(local, followers) == 2


@pytest.mark.parametrize(
    "difference",
    [
        *(None, "results", "no digests", "no own digests", "program", "packages"),
        *("new build", "own new build", "earlier packages"),
    ],
)
def test_only_a_copy_that_was_computed_in_the_same_way_votes(difference):
    local = local_state()
    local.build = Build(3, is_new=difference == "own new build")
    progress = follower(
        local,
        program=PROGRAM + (difference == "program"),
        build=Build(3, packages=int(difference == "packages"), is_new=difference == "new build"),
        had_other_packages=difference == "earlier packages",
    )
    own = Summary(1, 0, NoDigests() if difference == "no own digests" else WholeDigests({"x": 1}))
    content = NoDigests() if difference == "no digests" else WholeDigests({"x": 2})
    report = Summary(1 + (difference == "results"), 0, content)
    assert vote.takes_part(local, own, progress, report) == (difference is None)


@pytest.mark.parametrize(
    ("program", "rank", "digests", "winners"),
    [
        (PROGRAM, likely(5), "xyy", [B, C]),
        (PROGRAM, certain(4), "xyy", []),
        (LIBRARY_PROGRAM, 0, "xyy", [B, C]),
        (PROGRAM, likely(5), "xyz", []),
        (PROGRAM, likely(5), "xxx", []),
    ],
)
def test_only_a_majority_of_equal_copies_with_its_rank_outvotes_a_copy(
    program, rank, digests, winners
):
    local = local_state()
    local.program = program
    copies = {
        name: Summary(1, certain(5) if name == A else rank, WholeDigests({digest: 1}))
        for name, digest in zip((A, B, C), digests, strict=True)
    }
    assert vote.outvoters(local, copies, A) == winners


def checked(local, checksum=98, seq=2, program=PROGRAM + 1):
    """Return the events that the check of acknowledged results posts."""
    local.trust.acknowledged = Acknowledged(seq, checksum=99, program=program)
    host = Mock()
    host.parts.replica.local, host.parts.applier.checksum_at = local, {seq: checksum}.get
    assert check_acknowledged(host) is not host.post.called
    return [call.args[0] for call in host.post.call_args_list]


@pytest.mark.parametrize(("snapshot", "is_replayable"), [(None, True), (1, True), (2, False)])
@pytest.mark.parametrize("is_in_log", [True, False])
def test_copy_with_other_than_the_acknowledged_results_fails(snapshot, is_replayable, is_in_log):
    local, shift = local_state(), 0 if is_in_log else 10
    local.snapshot = snapshot and Mock(seq=snapshot + shift)
    [failure] = checked(local, seq=2 + shift)
    assert (type(failure), failure.is_replayable) == (events.CopyFailed, is_replayable)


def test_copy_passes_if_it_agrees_or_no_better_one_exists():
    quarantined = local_state()
    quarantined.condition = Condition.DIVERGED
    assert checked(local_state(), checksum=99) == checked(local_state(), checksum=None) == []
    assert checked(local_state(), program=PROGRAM) == checked(quarantined) == []
    assert checked(local_state(voters=(A,))) == checked(local_state(name=B)) == []
