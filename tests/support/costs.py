"""The CPU time of tests. Unlike their duration, it hardly depends on the machine's load."""

from resource import RUSAGE_CHILDREN, RUSAGE_SELF, getrusage

QUICK_SECONDS = 0.2
"""The limit of a quick test, without its fixtures."""


def cpu_seconds():
    """Return the CPU time of this process and of its children that have ended."""
    usages = map(getrusage, (RUSAGE_SELF, RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def must_be_quick(item):
    """Return whether the limit applies to a test."""
    return not (item.get_closest_marker("slow") or item.get_closest_marker("essential"))
