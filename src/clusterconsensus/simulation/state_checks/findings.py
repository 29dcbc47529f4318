"""The findings of ``check_state``, and their formatting."""

import textwrap
from collections.abc import Iterator
from typing import Literal

import msgspec

WIDTH = 100
MAX_SHOWN_CHARACTERS = 200


class Finding(msgspec.Struct, frozen=True):
    """One error or warning about a state machine.

    Attributes:
        rule: The check that found it: ``sentinels``, ``determinism``, ``snapshot``, ``install``,
            ``resume``, ``transactions``, ``results``, ``raising``, ``indexes`` or ``workload``.
        seen: The observed problem.
        advice: The suggested fix.
        where: ``file:line`` in the user's code, or "".
        change: The change or steps that reproduce the problem, or "".
        severity: ``error`` for a definite bug, ``warning`` for behaviour that may be intended.
    """

    rule: str
    seen: str
    advice: str
    where: str = ""
    change: str = ""
    severity: Literal["error", "warning"] = "error"

    def describe(self) -> str:
        """Format the finding for a terminal."""
        head = f"{self.severity} ({self.rule})"
        if self.where:
            head += f" at {self.where}"
        lines = [head]
        for label, text in (("seen", self.seen), ("shown by", self.change), ("to do", self.advice)):
            if text:
                lines.append(
                    textwrap.fill(
                        f"{label}: {text}",
                        WIDTH,
                        initial_indent="  ",
                        subsequent_indent="    ",
                        break_on_hyphens=False,
                        break_long_words=False,
                    )
                )
        return "\n".join(lines)


class Findings(msgspec.Struct, frozen=True):
    """The result of ``check_state``.

    Attributes:
        found: Errors first, then warnings.
        checked: A description of each check that ran.
        not_checked: A description of each check that was skipped, with the reason.
    """

    found: tuple[Finding, ...]
    checked: tuple[str, ...]
    not_checked: tuple[str, ...]

    def __iter__(self) -> Iterator[Finding]:
        return iter(self.found)

    def __len__(self) -> int:
        return len(self.found)

    @property
    def errors(self) -> tuple[Finding, ...]:
        """The findings that are errors."""
        return tuple(finding for finding in self.found if finding.severity == "error")

    @property
    def warnings(self) -> tuple[Finding, ...]:
        """The findings that are warnings."""
        return tuple(finding for finding in self.found if finding.severity == "warning")

    @property
    def ok(self) -> bool:
        """Whether there is no error and nothing was left unchecked."""
        return not self.errors and not self.not_checked

    def describe(self) -> str:
        """Format the findings and the list of checks for a terminal."""
        parts = [finding.describe() for finding in self.found]
        parts += [f"checked: {text}" for text in self.checked]
        parts += [f"NOT CHECKED: {text}" for text in self.not_checked]
        errors, warnings = len(self.errors), len(self.warnings)
        parts.append(f"{_count(errors, 'error')}, {_count(warnings, 'warning')}")
        return "\n".join(parts)


def _count(number: int, noun: str) -> str:
    return f"{number or 'no'} {noun}{'' if number == 1 else 's'}"


def shown(value: object) -> str:
    """Return a value's repr for a message, truncated if it is long."""
    try:
        text = repr(value)
    except Exception as error:
        return f"(its repr raises {type(error).__name__})"
    if len(text) <= MAX_SHOWN_CHARACTERS:
        return text
    return f"{text[:MAX_SHOWN_CHARACTERS]}... ({len(text)} characters)"
