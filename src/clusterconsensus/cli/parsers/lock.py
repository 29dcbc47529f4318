"""Options of ``lock`` and ``once``."""

import argparse
import shutil
from collections.abc import Sequence
from contextlib import suppress

from clusterconsensus.cli.parsers.common import (
    Commands,
    add_command,
)
from clusterconsensus.cli.parsers.connection import add_connection
from clusterconsensus.cli.parsers.one_line import OneLineParser
from clusterconsensus.command_line import values
from clusterconsensus.util.units import parse_duration

MIN_BARE_PERIOD_SECONDS = 60
"""A smaller period needs its unit. In ``--every 1 day``, the unit would be taken for the name."""

DURATION_OPTIONS = ("--every", "--ttl", "--grace", "--wait", "--timeout")


def add_to(commands: Commands) -> None:
    """Add ``lock`` and ``once``."""
    lock = add_command(
        commands,
        "lock",
        "run a command while holding a lock",
        "Acquire a lock, run a command and release the lock, so that the command runs on one host "
        "at a time. The command receives the fencing token in CLUSTERCONSENSUS_TOKEN. If the lock "
        "is lost or cannot be renewed, the command and its descendants receive SIGTERM and then "
        "SIGKILL. For a job in the crontabs of several hosts, use 'once'.",
        "Exit status: that of the command; 3 the cluster is unavailable; 75 --wait timed out; "
        "76 the lock was lost.",
    )
    lock.usage = "%(prog)s [OPTIONS] NAME -- COMMAND [ARGUMENT ...]"
    add_connection(lock)
    lock.add_argument("lock", type=values.text, metavar="NAME", help="name of the lock")
    _add_supervision(lock, "the lock")
    _add_once(commands)


def _add_once(commands: Commands) -> None:
    once = add_command(
        commands,
        "once",
        "run a command on one host per period",
        "Run a command unless another call has claimed the current period. Put the same line into "
        "the crontab of every host. The command receives the fencing token in "
        "CLUSTERCONSENSUS_TOKEN and the start of the period in CLUSTERCONSENSUS_TICK. It is "
        "supervised as by 'lock'. A command that fails is not repeated within its period.",
        "Exit status: that of the command; --skipped-status if the period is already claimed; "
        "3 the cluster is unavailable; 75 --wait timed out; 76 the lease was lost.",
    )
    once.usage = "%(prog)s [OPTIONS] (--every DURATION | --cron EXPRESSION) NAME -- COMMAND ..."
    add_connection(once)
    once.add_argument("schedule", type=values.text, metavar="NAME", help="name of the schedule")
    rule = once.add_mutually_exclusive_group(required=True)
    rule.add_argument(
        "--every",
        type=_period,
        metavar="DURATION",
        help="length of a period, such as 30s or 1d, counted from the Unix epoch",
    )
    rule.add_argument(
        "--cron", type=_cron_rule, metavar="EXPRESSION", help="times at which a period starts"
    )
    once.add_argument("--timezone", metavar="ZONE", help="time zone of --cron (default: UTC)")
    once.add_argument(
        "--skipped-status",
        type=values.whole_number(0, 255),
        default=0,
        metavar="STATUS",
        help="exit status if the period is already claimed (default %(default)d)",
    )
    _add_supervision(once, "the previous period's command")


def _add_supervision(parser: argparse.ArgumentParser, awaited: str) -> None:
    parser.add_argument(
        "program",
        action=_Program,
        nargs=argparse.PARSER,  # all remaining words, including those that look like options
        metavar="COMMAND",
        help="command to run, after --",
    )
    parser.add_argument(
        "--ttl",
        type=values.duration,
        default=10.0,
        metavar="DURATION",
        help="time for which this host blocks the others if it fails (default %(default)gs)",
    )
    parser.add_argument(
        "--grace",
        type=values.duration,
        metavar="DURATION",
        help="time between SIGTERM and SIGKILL, at most half of --ttl (default: a quarter of "
        "--ttl, at most 5s)",
    )
    parser.add_argument(
        "--wait",
        type=_wait,
        metavar="DURATION",
        help=f"maximum time to wait for {awaited}; 0 does not wait (default: no limit)",
    )


class _Program(argparse.Action):
    """The command to run, which is refused if its first word or its options are in doubt."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        program: str | Sequence[str] | None,
        option_string: str | None = None,
    ) -> None:
        assert isinstance(parser, OneLineParser)
        assert isinstance(program, list)
        own = parser.words = parser.words[: -len(program)]
        _refuse_split_duration([*own, program[0]])
        if "--" not in own and any(word.startswith("-") and word != "-" for word in program):
            raise argparse.ArgumentError(
                None,
                f"needs '--' directly before a command with options, got {program[0]!r:.80} as "
                f"the command: write {parser.prog.split()[-1]} [OPTIONS] NAME -- COMMAND ...",
            )
        if own[-2:-1] == ["--"] and shutil.which(own[-1]):  # ``lock -- echo rm x`` would run rm
            raise argparse.ArgumentError(None, "needs a name before '--'")
        namespace.program = program


def _refuse_split_duration(words: list[str]) -> None:
    """Refuse a word that continues a duration, but would be taken for the name or the command."""
    words = [
        part for word in words for part in (word.split("=", 1) if word[:2] == "--" else [word])
    ]
    for option, value, following in zip(words, words[1:], words[2:], strict=False):
        if option in DURATION_OPTIONS:
            with suppress(ValueError):
                parse_duration(f"{value} {following}")
                raise argparse.ArgumentError(
                    None,
                    f"{option} must be one word, got {value!r} and {following!r}: write "
                    f"{option} {value}{following}; if that is the name, put it before {option}",
                )


def _cron_rule(text: str) -> str:
    if len(text.split()) == 1 and (text == "@every" or not text.startswith("@")):
        raise argparse.ArgumentTypeError(
            f"must have all its fields in quotes, such as '0 3 * * *', got only {text!r:.80}"
        )
    return text


def _period(text: str) -> float:
    seconds = values.duration(text)
    if seconds < MIN_BARE_PERIOD_SECONDS and not any(map(str.isalpha, text)):
        raise argparse.ArgumentTypeError(
            f"a number below {MIN_BARE_PERIOD_SECONDS} must have its unit in the same word, "
            f"such as {seconds:g}s or {seconds:g}d"
        )
    return seconds


def _wait(text: str) -> float | None:
    return None if text.lower() in ("inf", "infinity") else values.duration(text)
