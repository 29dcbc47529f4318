"""Kombu consumers on a temporary store."""

import contextlib

from kombu import Queue

from clusterconsensus.celery.outages import call_in_loop
from clusterconsensus.store.model.operations import RevokeLease
from clusterconsensus.store.replicated.leases import Kind
from clusterconsensus.sync.wrapper import wrapped
from tests.harness.waiting import until
from tests.support.patience import PATIENCE

WEEK = 7 * 86_400


class Reader:
    """A consumer on a connection of its own."""

    def __init__(self, connection, queues, prefetch):
        self.connection, self._messages = connection, []
        queues = [Queue(each) if isinstance(each, str) else each for each in queues]
        self.consumer = connection.Consumer(
            queues,
            on_message=self._messages.append,
            prefetch_count=prefetch,
            accept=["json", "pickle"],
        )
        self.consumer.consume()

    def next(self):
        if not self._messages:
            self.connection.drain_events(timeout=PATIENCE)
        return self._messages.pop(0)

    def poll(self):
        """Read without waiting, and return the messages that ``next`` has not returned yet."""
        with contextlib.suppress(TimeoutError):
            self.connection.drain_events(timeout=0)
        return self._messages

    def read_until(self, condition):
        def read_and_check():
            self.poll()
            return condition()

        until(read_and_check)

    def finish(self, count):
        """Acknowledge messages, and return the names of their tasks."""
        return [each.ack() or each.headers["task"] for each in (self.next() for _ in range(count))]


def counts_a_stop(store, key):
    """Return whether a key's lease is on the key clock, which ``test_stopped_time`` checks."""
    return wrapped(store).state.leases[store.entry(key).lease].kind is Kind.KEY


def keys(store, prefix=""):
    return [kv.key.decode() for kv in store.range(prefix).kvs]


def held(store):
    return [kv for kv in store.range("queue/").kvs if b"/claims/" in kv.key and kv.lease]


def lose_claims(store):
    for claim in held(store):
        call_in_loop(store, lambda store, id=claim.lease: store.change(RevokeLease(id)))
