"""Computes and compares the digests of machines."""

from typing import Any

from clusterconsensus.feature_levels import FEATURE_LEVEL
from clusterconsensus.machine.digests.digest import digest_steps
from tests.machine.helpers import holding


def run_steps(machine, level=FEATURE_LEVEL):
    """Return the digests of a machine and the number of steps."""
    steps, count = digest_steps(machine, level), 0
    try:
        while True:
            count += 1
            next(steps)
    except StopIteration as finished:
        return finished.value, count


def digests(machine):
    return run_steps(machine)[0]


def of(value, annotation=Any):
    return digests(holding(annotation, value))


def shared_differences(one, other):
    return {key for key in one.keys() & other.keys() if one[key] != other[key]}
