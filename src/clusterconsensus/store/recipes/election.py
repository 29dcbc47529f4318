"""Leader election."""

from collections.abc import AsyncGenerator

from clusterconsensus.store.caller.arguments import Duration, lease_ttl
from clusterconsensus.store.caller.key_store import KeyStore
from clusterconsensus.store.caller.waiting import next_change
from clusterconsensus.store.model.keys import Text, encoded
from clusterconsensus.store.model.layout import end_of_directory
from clusterconsensus.store.recipes.lock import BaseLock
from clusterconsensus.store.recipes.named import Named
from clusterconsensus.store.recipes.resumable import Resumable
from clusterconsensus.store.recipes.wait_queue import read_queue


class Term(BaseLock):
    """A term as the leader, which lasts for its ``async with`` block.

    The body is cancelled if leadership is lost. ``token`` is higher in each later term.
    """

    _kind = "election"


class Election(Named):
    """An election whose candidates lead one at a time, in the order of their arrival.

    ::

        async with store.election("scheduler").lead("host-a") as term:
            await run_jobs(fence=term.token)
    """

    def __init__(self, verbs: KeyStore, name: Text, ttl: Duration = 10.0) -> None:
        self._store = verbs
        self._given_name = name
        self._name = encoded(name)
        self._ttl = lease_ttl(ttl)
        self._prefix = b"election/" + self._name + b"/"

    def lead(self, value: Text = b"", *, timeout: float | None = None) -> Term:
        """Stand for election, and publish ``value`` while leading.

        Entering the term raises ``WaitTimeoutError`` if others lead for ``timeout`` seconds.
        """
        return Term(self._store, self._name, self._ttl, value, timeout=timeout)

    async def leader(self, *, timeout: float | None = None) -> bytes | None:
        """Return the value of the current leader, or None if there is no leader."""
        first, _ = await read_queue(self._store, self._prefix, 1, timeout)
        return first[0].value if first else None

    def observe(self) -> Resumable[bytes | None]:
        """Yield the value of the current leader and of each later one; None while there is none.

        A very short term may be skipped. Reading can continue after a cancelled read or an outage.
        """
        reported: object = None  # differs from every list, so the first state is reported

        async def resume() -> AsyncGenerator[bytes | None]:
            """Yield the leader's value whenever the leader differs from the last one reported."""
            nonlocal reported
            while True:
                # The leader is the first candidate in the wait queue, so this list has at most one.
                leaders, revision = await read_queue(self._store, self._prefix, count=1)
                if leaders != reported:
                    reported = leaders
                    yield leaders[0].value if leaders else None
                if leaders:  # wait until the leader's key is changed or deleted
                    await next_change(self._store, leaders[0].key, end=b"", after=revision)
                else:  # wait for any candidate
                    end = end_of_directory(self._prefix)
                    await next_change(self._store, self._prefix, end, revision)

        return Resumable(resume)
