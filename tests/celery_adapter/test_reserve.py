"""A nearly full store refuses new tasks, and keeps its remaining room for accepted work."""

import pytest
from kombu.exceptions import OperationalError

from clusterconsensus.feature_levels import NEW_TASK_LEVEL
from clusterconsensus.state import Context
from clusterconsensus.store import StoreState
from clusterconsensus.store.model.atomic_operations import AppendWith
from clusterconsensus.store.model.operations import SetQuota
from clusterconsensus.sync.wrapper import StoreLoop

QUOTA = 400_000


@pytest.fixture
def nearly_full(store):
    StoreLoop(store).call(lambda each: each.change(SetQuota(QUOTA)))
    store.put("results", bytes(QUOTA * 95 // 100))


@pytest.mark.essential
@pytest.mark.usefixtures("nearly_full")
@pytest.mark.parametrize("countdown", [None, 60])
def test_new_task_is_refused_from_15_16_of_the_quota(app, store, countdown):
    with pytest.raises(OperationalError, match="new tasks may fill only 375000"):
        app.send_task("a", countdown=countdown)
    store.delete("results")
    app.send_task("a", countdown=countdown)
    assert store.queue("celery:celery").size() == 1


@pytest.mark.usefixtures("nearly_full")
def test_worker_may_send_a_task_outside_of_its_tasks(app, store, monkeypatch):
    monkeypatch.setattr("clusterconsensus.celery.outages.current_app", app)
    monkeypatch.setattr(app, "use_fast_trace_task", True)
    app.send_task("errback")
    assert store.queue("celery:celery").size() == 1


def test_new_task_of_an_older_log_may_take_the_reserve():
    state = StoreState()
    task = AppendWith(b"x", bytes(QUOTA * 95 // 100), is_new_task=True)
    for sequence, change in enumerate([SetQuota(QUOTA), task], 1):
        state.apply(change, Context(sequence, 0, 1.0, 1, level=NEW_TASK_LEVEL - 1))
    assert state.size_bytes > QUOTA * 15 / 16
