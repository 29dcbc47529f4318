"""The options of a message and the settings of results take effect in every combination."""

import pytest
from celery import states
from kombu import Exchange, Queue

from clusterconsensus.store.model.atomic_operations import Append
from clusterconsensus.sync.wrapper import wrapped
from tests.celery_adapter import backend_support, broker_site
from tests.store.recorded import Requests
from tests.support.options import subsets


@pytest.mark.parametrize("kind", ["direct", "topic", "fanout"])
def test_priority_and_countdown_reach_the_store_through_each_exchange(store, kind):
    queue, requests = Queue("own", Exchange("orders", kind), "a.b"), Requests(wrapped(store))
    route = {"exchange": "orders", "routing_key": "a.b"}
    with broker_site.application() as app:
        for options in subsets({"priority": 7, "countdown": 5000, "expires": 9000}):
            requests.clear()
            app.send_task("task", queue=queue, **options)
            app.send_task("task", queue=queue, **route, **options)
            puts = [each for each, *_ in requests if isinstance(each, Append)]
            expected = b"celery:own", options.get("priority", 0), options.get("countdown", 0)
            assert [(put.queue, put.priority, round(put.delay, -3)) for put in puts] == [
                expected
            ] * 2


@pytest.mark.parametrize("general", [None, 500])
@pytest.mark.parametrize("of_failures", [None, 0, 700])
def test_each_state_gets_its_expiry_also_when_it_replaces_another(store, general, of_failures):
    app = backend_support.application(result_expires=general, result_failure_expires=of_failures)
    requests = Requests(wrapped(store))
    for state in (states.STARTED, states.RETRY, states.FAILURE, states.REVOKED, states.SUCCESS):
        app.backend.store_result("id", OSError() if state in states.EXCEPTION_STATES else 1, state)
        ttl = of_failures if state == states.FAILURE and of_failures is not None else general
        assert getattr(requests[-1][0], "ttl", 0) == (ttl or 0), state
        assert app.backend.get_state("id") == state
