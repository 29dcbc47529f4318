"""A short store soak, and proof that each of its checks can fail."""

from contextlib import ExitStack

import pytest

from tests.support.searches import IS_FULL
from tests.system.network_faults.required import require_hosts
from tests.system.network_faults.soak import LIMIT_SECONDS, Soak
from tests.system.network_faults.store_history import Outage, Record, check

OUTAGES = [Outage("x", 10, 22), Outage("y", 18, 20)]
CORRECT = [
    Record("x1", "held", 1, token=5),
    Record("y2", "held", 2, token=6),
    Record("x1", "adding", 3),
    Record("x1", "added", 4, 1),
    Record("x1", "watched", 4, 1),
    Record("x1", "put", 5, "job"),
    Record("y2", "processed", 6, "job", 7),
    Record("y2", "done", 7, "job", 7),
    Record("x1", "lost", 20),
    Record("x1", "total", 30, 1),
]


@pytest.mark.parametrize(
    ("rule", "record"),
    [
        ("T1", Record("x1", "held", 3, token=5)),
        ("T1", Record("x1", "held", 3, token=6)),
        ("T3", Record("y2", "added", 5, 1)),
        ("T3", Record("y2", "added", 5, 2)),
        ("T3", Record("y2", "total", 30, 2)),
        ("T4", Record("x1", "put", 8, "lost job")),
        ("T4", Record("x1", "processed", 8, "job", 9)),
        ("T5", Record("x1", "watched", 5, 1)),
        ("T5", Record("x1", "watched", 5, 3)),
        ("T6", Record("y2", "lost", 20)),
        ("T6", Record("x1", "lost", 40)),
    ],
)
def test_history_with_one_wrong_record_is_rejected(rule, record):
    check(CORRECT, OUTAGES)
    with pytest.raises(AssertionError, match=f"^{rule}"):
        check([*CORRECT, record], OUTAGES)


@pytest.mark.search
@pytest.mark.skipif(not IS_FULL, reason="`make search` runs the soak")
@pytest.mark.timeout(6 * LIMIT_SECONDS)
def test_recipes_keep_their_guarantees_under_real_faults(tmp_path):
    require_hosts()
    with ExitStack() as stack:
        soak = Soak(tmp_path, 1, stack)
        soak.run(10)
    assert soak.outages
