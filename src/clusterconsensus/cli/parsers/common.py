"""Building blocks that all parsers share."""

import argparse
from collections.abc import Callable
from typing import Any

from clusterconsensus.command_line.values import argument, path
from clusterconsensus.util import variables

type Commands = "argparse._SubParsersAction[Any]"

_FROM_VARIABLE = "\0"
"""A default that no command line can contain. argparse converts it only if it is needed."""


def add_command(
    commands: Commands,
    name: str,
    summary: str,
    description: str = "",
    epilog: str = "",
    **more: Any,
) -> argparse.ArgumentParser:
    """Add a command or an action. The description defaults to the summary."""
    parser: argparse.ArgumentParser = commands.add_parser(
        name,
        allow_abbrev=False,
        help=summary,
        summary=summary,
        description=description or f"{summary[0].upper()}{summary[1:]}.",
        epilog=epilog or None,
        **more,
    )
    parser.set_defaults(refuse=parser.error)
    return parser


def add_actions(parser: argparse.ArgumentParser) -> Commands:
    """Make a command require an action, as in ``member add``."""
    return parser.add_subparsers(dest="action", metavar="ACTION", required=True)


def add_json(parser: argparse._ActionsContainer, text: str = "print only a JSON object") -> None:
    """Add ``--json``."""
    parser.add_argument("--json", action="store_true", help=text)


def add_with_variable(
    parser: argparse._ActionsContainer,
    option: str,
    parse: Callable[[str], Any],
    default: str | None = None,
    *,
    required: bool = False,
    **more: Any,
) -> None:
    """Add an option that defaults to its ``CLUSTERCONSENSUS_*`` variable, and then to ``default``.

    argparse converts a default only if it is needed, so an invalid variable affects no other use.
    """
    preset = variables.text_of(option) or None

    def convert(text: str) -> Any:
        return variables.value_of(option, parse) if text is preset else parse(text)

    action = parser.add_argument(
        flag_of(option),
        default=preset or default,
        required=required and not preset,
        **more,
    )
    action.type = argument(convert)  # not as an argument, which "store_true" would refuse


def add_directory(parser: argparse.ArgumentParser, name: str, text: str) -> None:
    """Add a last positional argument that defaults to ``CLUSTERCONSENSUS_DIRECTORY``."""

    def convert(given: str) -> str:
        return variables.value_of("directory", path) if given == _FROM_VARIABLE else path(given)

    action = parser.add_argument(
        name,
        type=argument(convert),
        default=_FROM_VARIABLE,
        metavar=name.upper(),
        help=f"{text} (default: CLUSTERCONSENSUS_DIRECTORY)",
    )
    # With nargs="?", argparse would refuse options between an earlier argument and this one.
    action.required = not variables.text_of("directory")


def flag_of(option: str) -> str:
    """Return how an option is written on the command line."""
    return f"--{option.replace('_', '-')}"
