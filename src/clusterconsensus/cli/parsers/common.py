"""Building blocks that all parsers share."""

from __future__ import annotations

import argparse
import os
from typing import Any, TypeAlias

Commands: TypeAlias = "argparse._SubParsersAction[Any]"


def add_command(
    commands: Commands, name: str, summary: str, description: str = "", epilog: str = ""
) -> argparse.ArgumentParser:
    """Add a command or an action. The description defaults to the summary."""
    parser: argparse.ArgumentParser = commands.add_parser(
        name,
        allow_abbrev=False,
        help=summary,
        description=description or f"{summary[0].upper()}{summary[1:]}.",
        epilog=epilog or None,
    )
    parser.set_defaults(refuse=parser.error)
    return parser


def add_actions(parser: argparse.ArgumentParser) -> Commands:
    """Make a command require an action, as in ``member add``."""
    return parser.add_subparsers(dest="action", metavar="ACTION", required=True)


def add_json(parser: argparse._ActionsContainer, text: str = "print only a JSON object") -> None:
    """Add ``--json``."""
    parser.add_argument("--json", action="store_true", help=text)


def from_environment(option: str, default: str | None = None) -> str | None:
    """Return the value of the option's ``CLUSTERCONSENSUS_*`` variable, or the default.

    Quotes and line endings are removed, since container runtimes copy them from env files.
    """
    text = os.environ.get(f"CLUSTERCONSENSUS_{option.upper()}", "").strip()
    if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'":
        text = text[1:-1].strip()
    return text or default
