"""Returns the application's own instance to it, after its member has closed.

Decoding a large state takes long, and most programs end here. So that waits for the first use.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NoReturn

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine.cells.scope import IndexedTable
from clusterconsensus.machine.cells.sessions.direct import index_between_calls
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES
from clusterconsensus.machine.cells.values.reader import Reader
from clusterconsensus.machine.indexes.definition import Definition


class Released:
    """The last session of the instance. Its first use replaces it by plain attributes."""

    is_read_only = False
    level = FEATURE_LEVEL

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.stored_classes: Collection[type] = replica.declaration.classes
        self._scope = replica.declaration.connect(replica.machine, self)

    def open_all(self) -> dict[str, Any]:
        """Give the machine all its attributes, and return them."""
        replica = self._replica
        reader = Reader(replica.new_source())
        values = {name: self._value(name, reader) for name in replica.declaration.hints}
        values |= self._scope  # it has those that the application has assigned since
        replica.declaration.storage.__set__(replica.machine, values)
        return values

    def _value(self, name: str, reader: Reader) -> Any:
        replica = self._replica
        if not replica.is_stored(name):
            return replica.initial_value(name)
        if not replica.has_rows(name):
            return reader.read(replica.store[ATTRIBUTES][name])
        replica.check_keys(name)
        table = replica.empty_table(name)
        rows = replica.store[name]
        for key in rows.cells:
            table[key] = reader.read(rows[key])
        return table

    def open(self, name: str) -> Any:
        """Return an attribute."""
        return self.open_all()[name]

    def call(
        self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]
    ) -> Any:
        """Run a public method as a direct call."""
        self.open_all()
        return getattr(args[0], function.__name__)(*args[1:], **named)

    def index(self, definition: Definition) -> IndexedTable:
        """Return an index."""
        self.open_all()
        return *index_between_calls(self._replica.machine, definition), None

    def outbox(self, name: str) -> Any:
        """Return an attribute."""
        return self.open(name)

    def note_settled(self, method: str, attribute: str, key: object) -> NoReturn:
        """Fail, because ``call`` has ended this session before the method of an outbox runs."""
        raise AssertionError(method)
