"""Recording the requests that a wrapper or a recipe sends to its store."""

import contextlib

from clusterconsensus.store.model.atomic_operations import RenewLeases

TIMEOUT = 777
"""Seconds. No default is close to it, and no test lasts half as long."""


class Requests(list):
    """The requests that reach an async store, each with its timeout and consistency."""

    def __init__(self, store):
        change, ask_all, time_left = store.change, store.ask_all, store._time_left

        def record_change(request, *, timeout=None):
            if not isinstance(request, RenewLeases):
                self.append((request, timeout, "linearizable"))
            return change(request, timeout=timeout)

        def record_reads(questions, *, consistency="linearizable", timeout=None):
            self.extend((each, timeout, consistency) for each in questions)
            return ask_all(questions, consistency=consistency, timeout=timeout)

        def record_time_left(query, timeout):
            self.append((query, timeout, "linearizable"))
            return time_left(query, timeout)

        store.change, store.ask_all = record_change, record_reads
        store._time_left = record_time_left

    def check(self, options, case):
        """Check that every request has the general options."""
        assert self, case
        for request, timeout, consistency in self:
            assert consistency == options.get("consistency", "linearizable"), (case, request)
            if "timeout" in options:
                assert TIMEOUT / 2 < (timeout or 0) < TIMEOUT + 0.001, (case, request)

    @contextlib.contextmanager
    def with_timeout(self):
        self.clear()
        yield
        self.check({"timeout": TIMEOUT}, "")
