"""Responses that wait for a follower to apply the entry that they refer to."""

from unittest.mock import Mock

import pytest

from clusterconsensus import Role, Settings
from clusterconsensus.consensus.messages import Condition, Refusal, SubmitReply
from clusterconsensus.feature_levels import REPAIR_LEVEL
from clusterconsensus.runtime.requests.large_outcomes import LARGE_BYTES, LargeOutcomes


@pytest.mark.parametrize(("role", "delivered"), [(Role.FOLLOWER, 1), (Role.REMOVED, 0)])
def test_response_waits_for_its_entry_unless_the_member_is_removed(role, delivered):
    host, deliver, outcome = Mock(settings=Settings()), Mock(), bytes(LARGE_BYTES + 1)
    applier, replica = host.parts.applier, host.parts.replica
    applier.applied, applier.sessions = 6, {1: Mock(outcomes={1: outcome})}
    replica.master.progress = {"b": Mock(level=REPAIR_LEVEL, copy=Mock(condition=min(Condition)))}
    replica.local.role = role
    large = LargeOutcomes(host, deliver)
    references = tuple(large.shorten("b", 7, 1, 1, [outcome]))
    large.on_reply(SubmitReply(attempt=1, refusal=Refusal.NONE, outcomes=references))
    assert not deliver.called
    applier.applied = 7
    large.on_applied()
    assert deliver.call_count == delivered


def test_each_large_outcome_of_a_group_is_resolved_by_its_own_number():
    host, deliver = Mock(settings=Settings()), Mock()
    outcomes = b"a" * (LARGE_BYTES + 1), b"small", b"c" * (LARGE_BYTES + 1)
    host.parts.applier.applied = 7
    host.parts.applier.sessions = {1: Mock(outcomes=dict(enumerate(outcomes, 4)))}
    host.parts.replica.master.progress = {
        "b": Mock(level=REPAIR_LEVEL, copy=Mock(condition=min(Condition)))
    }
    large = LargeOutcomes(host, deliver)
    references = tuple(large.shorten("b", 7, 1, 4, outcomes))
    assert max(map(len, references)) < LARGE_BYTES
    large.on_reply(SubmitReply(attempt=1, refusal=Refusal.NONE, outcomes=references))
    deliver.assert_called_once_with(SubmitReply(attempt=1, refusal=Refusal.NONE, outcomes=outcomes))
