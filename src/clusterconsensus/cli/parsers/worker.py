"""Options of ``worker``."""

from __future__ import annotations

from clusterconsensus.cli.parsers import values
from clusterconsensus.cli.parsers.common import Commands, add_command


def add_to(commands: Commands) -> None:
    """Add ``worker``."""
    worker = add_command(
        commands,
        "worker",
        "run the background jobs of a program",
        "Import a module, open the store of its Jobs object, and run the registered jobs. On "
        "SIGTERM or SIGINT, take no more work and let running jobs finish; a second signal "
        "interrupts them. If a job with stop_at_limit hangs, replace the worker's process. "
        "If DJANGO_SETTINGS_MODULE is set, Django is set up first.",
        "Exit status: 0 after a stop; 1 the import or a loop failed, or the stop timed out; "
        "2 no jobs were found.",
    )
    worker.add_argument(
        "module",
        metavar="MODULE[:NAME]",
        help="module that has the Jobs object, such as shop.jobs; NAME selects one of several, "
        "or calls a factory, such as create_app()",
    )
    worker.add_argument(
        "--threads",
        type=values.whole_number(1, 1000),
        metavar="COUNT",
        help="jobs of each queue that run at once (default: the concurrency of the Jobs object)",
    )
    worker.add_argument(
        "--grace",
        type=values.duration_between(0, 86400 * 7),
        metavar="DURATION",
        help="time that running jobs have to finish after a signal (default: the grace of the Jobs "
        "object)",
    )
