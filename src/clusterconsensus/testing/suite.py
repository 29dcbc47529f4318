"""The base class and the standalone runner of the conformance suites.

A check is a ``test_...`` method of a suite. Its docstring states the requirement and is shown as
advice on failure. pytest collects subclasses whose names start with ``Test``; ``examine`` runs a
suite without pytest and returns its findings.
"""

import unittest
from collections.abc import Callable
from inspect import cleandoc

from clusterconsensus.simulation.state_checks import Finding, Findings


class ConformanceError(AssertionError):
    """The implementation under test violated its contract."""


def require(condition: object, seen: str) -> None:
    """Assert a condition. Unlike ``assert``, this also works under ``python -O``.

    Raises:
        ConformanceError: the condition is false. ``seen`` is the message.
    """
    if not condition:
        raise ConformanceError(seen)


class Suite:
    """The base class of ``TransportSuite``, ``FilesSuite`` and ``StateSuite``."""

    def setup_method(self) -> None:
        """Set up a check. pytest and ``examine`` call this before each one."""

    def teardown_method(self) -> None:
        """Clean up after a check, whether it passed or failed."""


def checks_of(suite: type[Suite]) -> list[str]:
    """Return the names of a suite's checks, in definition order."""
    names: dict[str, None] = {}
    for owner in reversed(suite.__mro__):
        names.update(dict.fromkeys(name for name in vars(owner) if name.startswith("test_")))
    return [name for name in names if callable(getattr(suite, name))]


def examine(suite: type[Suite], *, only: str | None = None) -> Findings:
    """Run the checks of a suite without a test runner.

    Arguments:
        suite: Your suite subclass. It is instantiated without arguments for each check.
        only: The name of a single check to run. By default, all checks run.

    Returns:
        The findings, with one error per failed check. ``ok`` is true if none failed; ``describe()``
        formats a report.

    Raises:
        ValueError: the suite has no check of this name.
    """
    names = checks_of(suite)
    if only is not None and only not in names:
        raise ValueError(f"{suite.__name__} has no check {only!r}; it has {', '.join(names)}")
    found: list[Finding] = []
    checked: list[str] = []
    for name in names if only is None else [only]:
        instance = suite()
        check: Callable[[], None] = getattr(instance, name)
        try:
            instance.setup_method()
            try:
                check()
            finally:
                instance.teardown_method()
        except unittest.SkipTest as reason:
            checked.append(f"{name}: does not apply: {reason}")
        except Exception as error:
            seen = str(error) if isinstance(error, ConformanceError) else repr(error)
            found.append(Finding(name, seen, " ".join(cleandoc(check.__doc__ or "").split())))
        else:
            checked.append(name)
    return Findings(tuple(found), tuple(checked), ())
