"""The ``CLUSTERCONSENSUS_*`` environment variables, and the mistakes of environment files.

systemd and container runtimes do not read such a file as a shell does: comments, and sometimes
quotes and carriage returns, become part of a value.
"""

import logging
import os
import re
from collections.abc import Callable, Collection, Iterator
from difflib import SequenceMatcher, get_close_matches
from typing import NamedTuple

PREFIX = "CLUSTERCONSENSUS_"

_COMMENT = re.compile(r"(^|[\s\"'])#")
_KUBERNETES = re.compile(r"SERVICE_(HOST|PORT\w*)$|_PORT(_\d+_(TCP|UDP)\w*)?$")
"""Matches what Kubernetes sets for a service whose name begins with ``clusterconsensus``."""

_log = logging.getLogger("clusterconsensus")


def variable_of(option: str) -> str:
    """Return the name of an option's variable."""
    return PREFIX + option.upper().replace("-", "_")


def text_of(option: str) -> str:
    """Return the value of an option's variable without quotes and spaces; "" if it is not set."""
    text = os.environ.get(variable_of(option), "").strip()
    if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'":
        text = text[1:-1].strip()
    return text


def value_of[ValueT](option: str, parse: Callable[[str], ValueT]) -> ValueT:
    """Parse an option's variable.

    Raises:
        ValueError: the value is invalid or has a comment. The message names the variable.
    """
    name, text = variable_of(option), text_of(option)
    if _COMMENT.search(text):
        problem = f"{name}: the value {text!r:.200} contains a comment"
        if not os.path.exists(os.path.expanduser(text)):
            raise ValueError(f"{problem}; put the comment on a line of its own")
        _log.warning("%s; using all of it, because that path exists", problem)
    try:
        return parse(text)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


class Unknown(NamedTuple):
    """A variable that seems to be meant for this library, but has no effect."""

    name: str
    similar: str
    """The most similar known name, or ""."""

    def __str__(self) -> str:
        hint = f"did you mean {self.similar}?" if self.similar else "it has no effect"
        return f"the environment variable {self.name!a:.200} is unknown; {hint}"


def unknown_variables(options: Collection[str], settings: Collection[str]) -> Iterator[Unknown]:
    """Yield the variables that have the prefix, even a mistyped one, but belong to no option.

    Arguments:
        options: The options that have a variable.
        settings: The names that belong into the value of ``CLUSTERCONSENSUS_SET``.
    """
    known = {variable_of(option) for option in options}
    meant = {name: f"{variable_of('set')}={name}=VALUE" for name in settings}
    meant |= {option: variable_of(option) for option in options}
    for name in sorted(os.environ.keys() - known):
        start, rest = name.upper()[: len(PREFIX)], name.lower()[len(PREFIX) :]
        if SequenceMatcher(None, start, PREFIX).ratio() > 0.8 and not _KUBERNETES.search(name):
            similar = get_close_matches(rest, meant, n=1, cutoff=0.7)
            yield Unknown(name, meant[similar[0]] if similar else "")
