"""Deliberate bugs (mutants), and the checks that catch them.

``mutants.txt`` defines the bugs as diffs, and ``MUTANTS`` holds them by name. ``apply`` temporarily
patches one into the running program. ``kill`` runs the cheapest check known to catch it.

Reading order: ``table`` (the file format), ``simulation.runner.patching`` (applying a diff),
``unit_checks``, ``runtime_checks`` and ``transport_checks`` (targeted checks of components),
``cluster_checks`` and ``deploy_checks`` (targeted checks of clusters), ``kills``.
"""

from contextlib import AbstractContextManager, nullcontext

from clusterconsensus.simulation.runner.patching import StaleMutantError
from clusterconsensus.verification.mutants.kills import Kill, kill, order_digest
from clusterconsensus.verification.mutants.table import MUTANTS, Mutant

__all__ = [
    "MUTANTS",
    "Kill",
    "Mutant",
    "StaleMutantError",
    "apply",
    "kill",
    "order_under",
]


def apply(name: str) -> AbstractContextManager[None]:
    """Return a context manager that patches the named bug into the library.

    Raises:
        KeyError: There is no such mutant.
        StaleMutantError: On entry, if the diff no longer matches the source.
    """
    return MUTANTS[name].patch()


def order_under(name: str = "") -> str:
    """Return a digest of a few random schedules, run with the named mutant if one is given."""
    with apply(name) if name else nullcontext():
        return order_digest()
