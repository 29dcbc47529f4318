"""The options of a call, from its signature, so that a new option fails a test without a row."""

import inspect
import itertools


def options_of(function):
    """Return the names of the parameters that have a default."""
    parameters = inspect.signature(function).parameters.values()
    return {each.name for each in parameters if each.default is not each.empty}


def subsets(options):
    """Yield every subset of a dict's items as a dict, from the empty one to the complete one."""
    for size in range(len(options) + 1):
        yield from map(dict, itertools.combinations(options.items(), size))
