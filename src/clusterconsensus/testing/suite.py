"""What all suites have in common: checks that a test runner finds, and that run without one, too.

A check is a method ``test_...`` of a suite. Its docstring says what the contract asks for, and is
what a failure advises. pytest collects a subclass whose name begins with ``Test``; ``examine`` runs
any of them by itself and returns what it found.
"""

from __future__ import annotations

import unittest
from collections.abc import Callable
from inspect import cleandoc

from clusterconsensus.simulation.state_checks import Finding, Findings


class ConformanceError(AssertionError):
    """A part does not keep its contract; the message says what was seen."""


def require(condition: object, seen: str) -> None:
    """Go on only if a condition holds. Unlike ``assert`` it also does under ``python -O``.

    Raises:
        ConformanceError: with what was seen instead.
    """
    if not condition:
        raise ConformanceError(seen)


class Suite:
    """Checks of one part. Subclass one of its subclasses, and give it your part."""

    def setup_method(self) -> None:
        """Called before each check, by pytest and by ``examine``."""

    def teardown_method(self) -> None:
        """Called after each check, however it ended."""


def checks_of(suite: type[Suite]) -> list[str]:
    """The names of a suite's checks, in the order in which they are written."""
    names: dict[str, None] = {}
    for owner in reversed(suite.__mro__):
        names.update(dict.fromkeys(name for name in vars(owner) if name.startswith("test_")))
    return [name for name in names if callable(getattr(suite, name))]


def examine(suite: type[Suite], *, only: str | None = None) -> Findings:
    """Run the checks of a suite without a test runner.

    Arguments:
        suite: The class with your part; made anew for each check, without arguments.
        only: The name of one check; all of them without it.

    Returns:
        An error for each check that failed. ``describe()`` tells all of it, ``ok`` whether all
        is well.

    Raises:
        ValueError: the suite has no check of this name.
    """
    names = checks_of(suite)
    if only is not None and only not in names:
        raise ValueError(f"{suite.__name__} has no check {only!r}; it has {', '.join(names)}")
    found: list[Finding] = []
    checked: list[str] = []
    for name in names if only is None else [only]:
        one = suite()
        check: Callable[[], None] = getattr(one, name)
        try:
            one.setup_method()
            try:
                check()
            finally:
                one.teardown_method()
        except unittest.SkipTest as reason:
            checked.append(f"{name}: does not apply: {reason}")
        except Exception as error:
            seen = str(error) if isinstance(error, ConformanceError) else repr(error)
            found.append(Finding(name, seen, " ".join(cleandoc(check.__doc__ or "").split())))
        else:
            checked.append(name)
    return Findings(tuple(found), tuple(checked), ())
