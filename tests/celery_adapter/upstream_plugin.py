"""The pytest plugin with which ``upstream`` selects and confines Celery's tests."""

import os
import sys
import zlib

import pytest
from celery.app.backends import BACKEND_ALIASES

EXCLUDED = {
    "test_asyncresult_forget_cancels_subscription": "inspects Redis's channels",
    "test_asyncresult_get_cancels_subscription": "inspects Redis's channels",
    "test_redis_subscribed_channels_leak": "inspects Redis's channels",
    "test_chord_on_error": "inspects Redis's keys",
    "test_scheduled": "expects delayed tasks in a worker, but they wait in the store",
    "test_report_with_multiserver_result_backend": "names servers that this run has not started",
    "test_chord_header_id_duplicated_on_rabbitmq_msg_duplication": "is for RabbitMQ, not Valkey",
}
"""The tests that never run, with the reasons."""

SAMPLE_ONE_IN = 5
NOT_IN_SAMPLE = {
    "large_": "must run hundreds of tasks within a minute",
    "fail_multiple_on_body_failure": "must run 50 tasks within two seconds",
    "test_error_propagates_from_chord": "waits a minute for its expected failure",
    "flag_allow_error_cb": "waits for minutes",
    "test_trace_log_arguments": "must see a log record within 10 ms",
    "test_revoked_by_headers_complex_canvas": "waits for a minute",
}
"""Parts of the names of tests that are slow, or that fail on a busy machine."""

TEST_SECONDS = 300


def refuse_other_servers(event, arguments):
    """Audit connections, because Celery's defaults name the usual ports of RabbitMQ and Redis."""
    if event == "socket.connect" and isinstance(address := arguments[1], tuple):
        own = os.environ["REDIS_HOST"], int(os.environ["REDIS_PORT"])
        if address[:2] != own:
            raise PermissionError(f"the tests must connect only to {own}, not to {address}")


def pytest_addoption(parser):
    parser.addoption("--sample", action="store_true")
    parser.addoption("--valkey-backend", action="store_true")


def pytest_configure(config):
    sys.addaudithook(refuse_other_servers)
    # A third of the tests skip themselves unless the backend's URL starts with "redis".
    if not config.option.valkey_backend:
        BACKEND_ALIASES["redis"] = "clusterconsensus.celery:Backend"


def is_in_sample(item):
    """Select by name, so that a new version of Celery keeps the sample's other tests."""
    is_suitable = not any(part in item.nodeid for part in NOT_IN_SAMPLE)
    return is_suitable and zlib.crc32(item.nodeid.encode()) % SAMPLE_ONE_IN == 0


def pytest_collection_modifyitems(config, items):
    if config.option.sample:
        items[:] = filter(is_in_sample, items)
    for item in items:
        item.add_marker(pytest.mark.timeout(TEST_SECONDS), append=False)
        if reason := EXCLUDED.get(item.originalname):
            item.add_marker(pytest.mark.skip(reason=reason))
