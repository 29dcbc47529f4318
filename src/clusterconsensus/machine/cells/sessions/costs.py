"""Explains why the engine's own work has made a call slow, and which edit helps.

It counts work instead of measuring time, so a busy host causes no advice. The unit is one part of a
container, which takes about 5 ns to save.
"""

from typing import Any

from clusterconsensus.machine.cells.sessions.declaration import Declaration
from clusterconsensus.machine.cells.sessions.replica import Replica
from clusterconsensus.machine.cells.sessions.savepoints import Savepoint
from clusterconsensus.machine.cells.sessions.transaction import Transaction
from clusterconsensus.machine.cells.sessions.views import WORKING_TABLES
from clusterconsensus.machine.cells.stored.store import ATTRIBUTES

SLOW_COST = 1_000_000
"""A call is slow if it loads an attribute of this cost, such as 10,000 mutable records."""
LARGE_CELL_BYTES = 32 * 1024
"""An attribute with a smaller cell has a lower cost."""
MIN_ROW_BYTES = 4
MANY_SAVEPOINTS = 10
SLOW_SAVED_COST = 10 * SLOW_COST
SLOW_RECHECKS = 1_000_000
"""Lookups are slow if they compute the keys of this many working rows again."""
MANY_ROWS = 1000
SLOW_REBUILT_ROWS = 50_000
SLOW_HOLDERS = 10_000


class Adviser:
    """Judges the calls on one replica."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._declaration = replica.declaration
        self._is_large: dict[tuple[str, int], bool] = {}
        """By attribute and magnitude, because counting at each call would slow it further."""

    def explain(self, call: Transaction) -> str:
        """Return the cause and the remedy if a call whose method has ended is slow, or else ""."""
        if call.savepoint_count >= MANY_SAVEPOINTS and call.saved_cost > SLOW_SAVED_COST:
            return self._explain_savepoints(call)
        for name, (count, row_count) in call.rechecks.items():
            if count > SLOW_RECHECKS and row_count >= MANY_ROWS:
                return (
                    f"each lookup in the index {name} checks all mutable rows that the call has "
                    "used. Make all lookups before the changes, make the records frozen, or use "
                    "smaller batches"
                )
        if call.rebuilt_row_count > SLOW_REBUILT_ROWS:
            return (
                f"each lookup builds the index {call.rebuilt_index} again. Keep its table a plain "
                "dict, and call clear() and update() instead of assigning it before lookups"
            )
        for name, value in call.opened.items():
            if type(value) not in WORKING_TABLES and self._is_costly(name, value):
                return (
                    f"it loads and stores the whole attribute {name}. {self._remedy(name, value)}"
                )
        return ""

    def explain_commit(self) -> str:
        """Return the same for the commit of a call."""
        for name, count in self._replica.indexes.holder_counts.items():
            if count > SLOW_HOLDERS:
                return (
                    f"it changes a record that many rows of {name} share, so the indexes check "
                    "them all. Let the rows refer to that record by its key"
                )
        return ""

    def _explain_savepoints(self, call: Transaction) -> str:
        plain = {
            name: each for name, each in call.opened.items() if type(each) not in WORKING_TABLES
        }
        costs = {name: _cost_of(self._declaration, each) for name, each in plain.items()}
        name = max(costs, key=costs.__getitem__, default="")
        is_cause = 2 * costs.get(name, 0) * call.savepoint_count >= call.saved_cost
        return (
            f"it saves {f'the attribute {name}' if is_cause else 'rows or arguments'} again for "
            "many inner calls, so that each can be undone. Let the inner method check first and "
            "return its failure instead of raising it, or use smaller batches"
        )

    def _is_costly(self, name: str, value: Any) -> bool:
        size = len(self._replica.store[ATTRIBUTES].cells.get(name, b""))
        if name in self._declaration.row_dicts and type(value) is dict:
            size += MIN_ROW_BYTES * len(value)
        if size < LARGE_CELL_BYTES:
            return False
        key = name, size.bit_length()
        if key not in self._is_large:
            self._is_large[key] = _cost_of(self._declaration, value) > SLOW_COST
        return self._is_large[key]

    def _remedy(self, name: str, value: Any) -> str:
        if name in self._declaration.tables and type(value) is not dict:
            return f"A {type(value).__name__} is stored whole, even as a Table: assign a plain dict"
        if type(value) is dict:
            return "Give it the type Table instead of dict"
        alternative = "" if name in self._declaration.flat else ", or make them immutable"
        return f"Move its items into a new attribute of the type Table{alternative}"


def _cost_of(declaration: Declaration, value: Any) -> int:
    savepoint = Savepoint(declaration)
    savepoint.save((value,))
    return savepoint.cost
