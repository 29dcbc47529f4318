"""Feature levels as pytest parameters, so that a new level needs no edit of the tests."""

import pytest

from clusterconsensus.feature_levels import FEATURE_LEVEL


def and_later(*levels):
    """Return these levels and all later ones. Only the current level runs in ``make test``."""
    return _parameters({*levels, *range(max(levels), FEATURE_LEVEL + 1)})


def only(*levels, reason):
    """Return the levels of a test of former behaviour. The newest runs in ``make test``."""
    assert reason, "state why the test cannot run at the current level"
    assert FEATURE_LEVEL not in levels, "a test of the current level must also run at later ones"
    return _parameters(levels)


def _parameters(levels):
    return [
        pytest.param(
            level,
            id="current" if level == FEATURE_LEVEL else f"level{level}",
            marks=[pytest.mark.slow] if level < max(levels) else [],
        )
        for level in sorted(levels)
    ]
