"""The context in which an application's state computes, whatever its program has set.

A callback inherits the context variables of whatever scheduled it, and ``decimal`` keeps its
settings in one. They would thus differ between members, and between a call and its replay.
"""

import decimal
import logging
from contextvars import Context, copy_context
from weakref import WeakSet

_SETTINGS = {
    "prec": 28,
    "rounding": decimal.ROUND_HALF_EVEN,
    "Emin": -999_999,
    "Emax": 999_999,
    "capitals": 1,
    "clamp": 0,
}
_TRAPS = [decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow]
_DECIMAL = decimal.Context(**_SETTINGS, flags=[], traps=_TRAPS)  # type: ignore[arg-type]
"""Python's defaults. An omitted one would come from ``DefaultContext``, which programs edit.
Replays depend on these values."""

_LOG_FIELDS = ("structlog_", "isolation_scope")
"""How the names of the variables begin in which structlog keeps fields, and Sentry tags."""

_warned: WeakSet[type] = WeakSet()


def log_fields() -> Context:
    """Return the part of the current context that only adds fields to logs and error reports."""
    context = Context()
    for variable, value in copy_context().items():
        if variable.name.startswith(_LOG_FIELDS):
            context.run(variable.set, value)
    return context


def clean_context(fields: Context | None = None) -> Context:
    """Return a new context that has only some ``log_fields``, and the defaults of ``decimal``."""
    context = fields.copy() if fields else Context()
    context.run(decimal.setcontext, _DECIMAL.copy())
    return context


def warn_of_decimal_settings(state_class: type) -> None:
    """Warn, once for each class, if the calling code has settings that the state will not get."""
    # A copy, because ``getcontext`` would make this thread ignore later edits of the defaults.
    for own in (copy_context().run(decimal.getcontext), decimal.DefaultContext):
        names = [
            name for name in (*_SETTINGS, "traps") if getattr(own, name) != getattr(_DECIMAL, name)
        ]
        if names and state_class not in _warned:
            _warned.add(state_class)
            logging.getLogger("clusterconsensus.machine").warning(
                "this program has changed decimal's %s, but each call of %s starts with Python's "
                "defaults, so that all members and replays agree. If it needs other settings, use "
                "'with decimal.localcontext(...)' inside its methods",
                " and ".join(names),
                state_class.__name__,
            )
