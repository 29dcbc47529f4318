"""The class of all parsers, with its errors and its help."""

import argparse
import re
import sys
from collections.abc import Iterable, Mapping
from itertools import takewhile
from typing import Any, NoReturn
lazy from difflib import get_close_matches

from clusterconsensus.cli.examples import help_section
from clusterconsensus.command_line.exit_status import INVALID_OPTIONS

GROUPS = {
    "use a store": "kv lock once worker store completion",
    "use a class": "call read",
    "operate a cluster": "serve status top member master snapshot history inspect recover certs",
    "try and test": "demo replay simulate explore",
}
"""The sections of the help text, with their commands."""

_OPTION = re.compile(r"--?[^\W\d][\w-]*")


class OneLineParser(argparse.ArgumentParser):
    """A parser that reports an error in one line, without the usage text, and has examples."""

    def __init__(self, *, summary: str = "", **options: Any) -> None:
        super().__init__(exit_on_error=False, **options)
        self.summary = summary
        self.commands: Mapping[str, OneLineParser] = {}
        self.words: list[str] = []
        """The words that are being parsed, without those of a command that they name."""

    def parse_known_args(
        self, args: Iterable[str] | None = None, namespace: Any = None
    ) -> tuple[Any, list[str]]:
        """Parse all words. An unknown option is reported first, because it causes other errors."""
        words = list(sys.argv[1:] if args is None else args)
        self.words = list(takewhile(lambda word: word not in self.commands, words))
        try:
            options, unknown = super().parse_known_args(words, namespace)
        except argparse.ArgumentError as error:
            self.error(self._unknown_option() or str(error))
        if unknown:
            self.error(self._unknown_option() or f"unrecognized arguments: {' '.join(unknown)}")
        return options, []

    def _unknown_option(self) -> str:
        """Return the error for the first option that does not exist, or an empty string."""
        known = self._option_string_actions
        for word in takewhile(lambda word: word != "--", self.words):
            name = word.partition("=")[0]
            if _OPTION.fullmatch(name) and name not in known:
                public = {  # with their dashes, any two short names would be similar
                    each.lstrip("-"): each
                    for each, action in known.items()
                    if action.help != argparse.SUPPRESS
                }
                closest = get_close_matches(name.lstrip("-"), public, n=1)
                suggestion = f", maybe you meant {public[closest[0]]!r}?" if closest else ""
                return f"unrecognized arguments: {name}{suggestion}"
        return ""

    def error(self, message: str) -> NoReturn:
        self.exit(INVALID_OPTIONS, f"{self.prog}: {message} (see --help)\n")

    def format_help(self, formatter: argparse.HelpFormatter | None = None) -> str:
        text = super().format_help(formatter) if " " in self.prog else self._grouped_help()
        return text + help_section(self.prog)

    def _grouped_help(self) -> str:
        """Return the program's own help. argparse would list all commands in one section."""
        usage = "%(prog)s [--help] [--version] COMMAND ..."
        listing = argparse.ArgumentParser(self.prog, usage, self.description, add_help=False)
        for title, names in GROUPS.items():
            group = listing.add_argument_group(title)
            for name in filter(self.commands.__contains__, names.split()):
                # Scripts find the commands by the indentation that argparse gives them.
                group.add_argument(name, metavar=f"  {name}", help=self.commands[name].summary)
        return listing.format_help()
