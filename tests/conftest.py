"""Process-wide setup shared by all tests."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Iterator

import pytest

MOST_WORK_SECONDS = 60.0
"""Of the processor, for one test with all its processes. So it does not matter what else the
machine does; the time-out of pytest only ends what hangs."""


def pytest_configure() -> None:
    """What the processes that tests start inherit, too.

    Nobody believes the authorities that the machine does: to load them takes a tenth of a second.
    And all hear Ctrl-C, which a shell has what it runs in the background ignore.
    """
    os.environ["SSL_CERT_FILE"] = os.devnull
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Those that may take longest come first, so that nobody waits for one of them at the end."""

    def seconds(item: pytest.Item) -> float:
        limit = item.get_closest_marker("timeout")
        return float(limit.args[0]) if limit else 0.0

    items.sort(key=seconds, reverse=True)


def pytest_collection_finish() -> None:
    """Keep what was collected out of the garbage collector's way: many tests call it."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """A test that takes a minute has failed, unless it is there to search."""
    before = os.times()
    yield
    spent = sum(os.times()[:4]) - sum(before[:4])
    if not item.get_closest_marker("search"):
        assert spent < MOST_WORK_SECONDS, f"it took {spent:.0f} s of the processor"
