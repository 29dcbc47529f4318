"""The items of one outbox, as this member has applied them."""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from itertools import filterfalse, islice
from typing import Any

from clusterconsensus.machine import Machine
from clusterconsensus.machine.cells.values.forms import UnreadableError
from clusterconsensus.machine.methods import outboxes
from clusterconsensus.machine.methods.outboxes import Outbox
from clusterconsensus.runtime.host import Host


class OutboxItems:
    """Reads an outbox. On cells, each read is a query, so it decodes only what has changed.

    Apart from ``count``, a method may be called only while the state is not ``is_busy``. It raises
    ``UnreadableError`` for data of a later version of the class.
    """

    def __init__(self, host: Host, machine: Machine, outbox: Outbox) -> None:
        self._host = host
        self._thread = host.parts.call_thread
        self._cells = host.parts.applier.cells
        self._machine = machine
        self._outbox = outbox
        self._attribute = outbox.attribute
        self._count = 0

    @property
    def is_busy(self) -> bool:
        """Whether a slow call or a bulk write is running, beside which no query may run."""
        return self._thread.is_busy

    async def wait(self) -> None:
        """Wait until the state is not busy, or the member has abandoned its call."""
        await self._thread.wait()

    def listen(self, listener: Callable[[object, bool], None]) -> None:
        """Pass on the key of each recorded result, and whether its call has added it again."""
        if self._cells is not None:
            self._cells.result_listeners[self._attribute] = listener
        else:
            address = id(self._machine), self._attribute
            outboxes.result_listeners[address] = lambda key: listener(key, key in self)

    def close(self) -> None:
        """Remove the listener."""
        if self._cells is not None:
            self._cells.result_listeners.pop(self._attribute, None)
        else:
            outboxes.result_listeners.pop((id(self._machine), self._attribute), None)

    def _read[ResultT](self, query: Callable[[Any], ResultT]) -> ResultT:
        return query(self._machine) if self._cells is None else self._cells.engine.borrow(query)

    def _items_of(self, machine: Machine) -> Mapping[object, object]:
        # The attribute is missing for a moment while a thread installs a snapshot.
        items = outboxes.items_of(machine, self._attribute)
        return items if isinstance(items, Mapping) else {}

    def count(self) -> int:
        """Return the number of items, or the last known one while they cannot be read."""
        if not self.is_busy:
            with suppress(UnreadableError):
                self._count = self._read(lambda machine: len(self._items_of(machine)))
        return self._count

    def __contains__(self, key: object) -> bool:
        return self._read(lambda machine: key in self._items_of(machine))

    def __getitem__(self, key: object) -> object:
        """Return an item itself, which the caller must not change."""
        return self._read(lambda machine: self._items_of(machine)[key])

    def present(self, keys: Collection[object]) -> set[object]:
        """Return those of some keys that have an item."""
        return self._read(lambda machine: set(filter(self._items_of(machine).__contains__, keys)))

    def other_keys(self, known: Collection[object], limit: int) -> list[object]:
        """Return the first keys that are not known."""

        def query(machine: Machine) -> list[object]:
            return list(islice(filterfalse(known.__contains__, self._items_of(machine)), limit))

        return self._read(query)

    def is_pending(self, key: object, item: object) -> bool:
        """See ``outboxes.is_pending``."""
        return self._read(lambda machine: outboxes.is_pending(machine, self._attribute, key, item))

    def logged_form(self, key: object) -> object:
        """See ``outboxes.logged_form``."""
        if self._cells is not None:  # the action would lack a field, and never be recorded
            self._cells.engine.check_item(self._attribute, key)
        max_bytes = self._host.settings.max_change_bytes
        return self._read(
            lambda machine: outboxes.logged_form(machine, self._outbox, key, max_bytes)
        )

    def checksum(self, key: object) -> int | None:
        """See ``outboxes.checksum_of_item``."""
        return self._read(lambda machine: outboxes.checksum_of_item(machine, self._attribute, key))
