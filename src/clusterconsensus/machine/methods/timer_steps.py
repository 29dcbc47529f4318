"""The report of a timer's call to its master, so that ``backlogs`` can judge its progress."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Step:
    """The effect of one call that has left its timer due."""

    growth: dict[str, float]
    """By how much each size has changed."""
    first_key_before: object
    first_key_after: object
    is_first_key_gone: bool


type Steps = dict[object, Step]
"""By the ``key`` of the timer."""
