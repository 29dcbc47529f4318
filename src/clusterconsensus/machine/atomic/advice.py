"""Explains why a call has saved so much that it was slow, and which edit helps."""

import logging
import warnings
from contextlib import suppress
from typing import Any

from clusterconsensus.machine.atomic.inner_calls import InnerCalls
from clusterconsensus.machine.atomic.plan import plan_of
from clusterconsensus.machine.table_views import VIEWED

logger = logging.getLogger("clusterconsensus.machine")

SLOW_COST = 1_000_000
"""A call is slow if saving takes more work than this, about 5 ms."""
MANY_SAVEPOINTS = 100


def explain(machine: Any, costs: dict[str, int], inner_calls: InnerCalls | None) -> str:
    """Return the reason for a slow call with the remedy, given the cost of each attribute."""
    name = max(costs, key=costs.__getitem__)
    if inner_calls and inner_calls.savepoint_count >= MANY_SAVEPOINTS and _is_viewed(machine, name):
        return (
            f"it saves items of {name} again for {inner_calls.savepoint_count:,} inner calls, so "
            "that each can be undone. Let the inner method check first and return its failure "
            "instead of raising it, or use smaller batches"
        )
    remedy = _remedy(machine, name)
    return f"it saves much of the attribute {name}, so that it can be undone. {remedy}"


def _is_viewed(machine: Any, name: str) -> bool:
    return name in plan_of(type(machine)).tables and type(vars(machine).get(name)) in VIEWED


def _remedy(machine: Any, name: str) -> str:
    plan = plan_of(type(machine))
    kind = type(vars(machine).get(name))
    if _is_viewed(machine, name):
        remedy = (
            "Search the table in a query or through an index, keep large containers out of its "
            "items, or make its records frozen"
        )
        if name in plan.indexes:
            remedy += (
                ". For its indexes, call clear() instead of assigning it before lookups, and let "
                "rows hold the id of a shared record that changes"
            )
        return remedy
    if name in plan.tables:
        return f"A {kind.__name__} is saved whole, even as a Table: assign it a plain dict"
    if name in plan.declaration.is_table and kind in VIEWED:
        new = machine.__state_version__ + 1
        return (
            "Give it the type Table instead of dict. If the class is deployed, also declare "
            f"""'version={new}, converted={{"{name}": {new}}}'"""
        )
    alternative = "" if name in plan.flat else ", or make them immutable"
    return f"Move its items into a new attribute of the type Table{alternative}"


def warn_in_test(
    machine: Any, method: str, costs: dict[str, int], inner_calls: InnerCalls | None
) -> None:
    """Report the first slow call of a method on a machine that no member owns."""
    reported = plan_of(type(machine)).slow_in_tests
    if method not in reported:
        reported.add(method)
        reason = explain(machine, costs, inner_calls)
        text = f"{type(machine).__name__}.{method} is slow, because {reason}"
        logger.warning("%s", text)
        # pytest hides the log of a test that passes. The call has ended, so it must not raise now.
        with suppress(UserWarning):
            warnings.warn(text, stacklevel=1)
