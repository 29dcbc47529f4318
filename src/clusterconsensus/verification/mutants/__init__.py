"""Deliberate bugs of this library, and the proof that each is caught.

``mutants.txt`` has them as diffs; ``MUTANTS`` is the same by name. ``apply`` puts one of them into
the running program for a while; ``kill`` runs the cheapest check that is known to catch it,
``spare`` the same check without it. Reading order: ``table`` (what a mutant is), ``diffs`` (how it
is put in), ``unit_checks``, ``runtime_checks`` and ``transport_checks`` (small checks of single
parts),
``cluster_checks`` (whole clusters in one moment), ``kills``.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from clusterconsensus.simulation.runner.patching import StaleMutantError
from clusterconsensus.verification.mutants.kills import (
    Kill,
    kill,
    kill_by_seeds,
    order_digest,
    spare,
)
from clusterconsensus.verification.mutants.table import MUTANTS, Mutant

__all__ = [
    "MUTANTS",
    "Kill",
    "Mutant",
    "StaleMutantError",
    "apply",
    "kill",
    "kill_by_seeds",
    "order_under",
    "spare",
]


def apply(name: str) -> AbstractContextManager[None]:
    """The context in which the library has a bug of this name.

    Raises:
        KeyError: there is no such mutant.
        StaleMutantError: on entering: it no longer fits the source that it changes.
    """
    return MUTANTS[name].patch()


def order_under(name: str = "") -> str:
    """A checksum over some random schedules, with a mutant in place or with none."""
    with apply(name) if name else nullcontext():
        return order_digest()
