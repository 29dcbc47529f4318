"""Separates the timeout of one call from the arguments of its method."""

import inspect
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from clusterconsensus.errors import InvalidChangeError
from clusterconsensus.util.annotations import bare_signature

NAMES = ("timeout", "call_timeout")
"""The second serves a method that has a parameter with the first name."""


@lru_cache(maxsize=1024)
def _free_names(function: Callable[..., Any]) -> tuple[str, ...]:
    """Return the names of a call's timeout that the method does not accept itself."""
    parameters = bare_signature(function).parameters
    if any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
        return ()
    return tuple(name for name in NAMES if name not in parameters)


def pop_timeout(function: object, named: dict[str, Any]) -> float | None:
    """Remove the call's timeout from its keyword arguments, and return it, if there is one.

    The timeout is named ``timeout`` or ``call_timeout``. A name that the method ``function``
    accepts itself stays in ``named``.

    Raises:
        InvalidChangeError: the timeout is given twice, or is not a number.
    """
    # Anything but a function is refused later, when the call is validated.
    if named.keys().isdisjoint(NAMES) or not inspect.isfunction(function):
        return None
    match [named.pop(name) for name in _free_names(function) if name in named]:
        case [] | [None]:
            return None
        case [int() | float() as seconds]:
            return seconds
        case [other]:
            raise InvalidChangeError(f"the timeout must be a number of seconds, not {other!r:.80}")
        case _:
            raise InvalidChangeError("the call got both timeout and call_timeout: pass only one")
