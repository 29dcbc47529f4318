"""Keeps a call out of the log until a cluster with old data has a level that can decode it."""

from collections.abc import Callable

from clusterconsensus.errors import InvalidChangeError
from clusterconsensus.feature_levels import KINDS_LEVEL
from clusterconsensus.machine.base import Machine, methods_of
from clusterconsensus.machine.methods.unset_fields import without_unset
from clusterconsensus.util.clean_context import clean_context


def admission_of(machine: Machine) -> Callable[[object, int], None] | None:
    """Return the check of a change at a feature level, or None if the class needs no check."""
    methods = methods_of(type(machine)) if type(machine).apply is Machine.apply else {}
    rewritten = {name: each for name, each in methods.items() if each.has_rewritten_parameters}

    def admit(change: object, level: int) -> None:
        match change:
            case [str(name), list(args), dict(named)] if level < KINDS_LEVEL and name in rewritten:
                bind = rewritten[name].at_level_10.bind
                try:
                    clean_context().run(bind, machine, args, without_unset(named))
                except Exception:  # a validator may raise anything
                    raise InvalidChangeError(
                        f"an argument of {name} needs feature level {KINDS_LEVEL}, because its "
                        "annotation has a sentinel, ReadOnly or Unpack"
                    ) from None

    return admit if rewritten else None
