"""Options of ``worker``."""

from clusterconsensus.cli.parsers.common import Commands, add_command
from clusterconsensus.command_line import values, worker_values


def add_to(commands: Commands) -> None:
    """Add ``worker``."""
    worker = add_command(
        commands,
        "worker",
        "run the background jobs of a program",
        "Import a module, open the store of its Jobs object, and run the registered jobs. On "
        "SIGTERM or SIGINT, take no more work and let running jobs finish; a second signal "
        "interrupts them. Use --processes if jobs have time limits or need the CPU. "
        "If DJANGO_SETTINGS_MODULE is set, Django is set up first.",
        "Exit status: 0 after a stop; 1 the import or a loop failed, or the stop timed out; "
        "2 no jobs were found, or an option cannot work.",
    )
    worker.add_argument(
        "module",
        type=values.text,
        metavar="MODULE[:NAME]",
        help="module that has the Jobs object, such as shop.jobs; NAME selects one of several, "
        "or calls a factory, such as create_app()",
    )
    parallel = worker.add_mutually_exclusive_group()
    parallel.add_argument(
        "--processes",
        type=worker_values.processes,
        metavar="COUNT",
        help="jobs that run at once, each in a process of its own, which a time limit or a crash "
        "ends without disturbing other jobs",
    )
    parallel.add_argument(
        "--threads",
        type=worker_values.threads,
        metavar="COUNT",
        help="jobs of each queue that run at once (default: the concurrency of the Jobs object)",
    )
    worker.add_argument(
        "--max-jobs",
        type=worker_values.max_jobs,
        metavar="COUNT",
        help="jobs after which a process is replaced, if the program leaks memory; needs "
        "--processes",
    )
    worker.add_argument(
        "--grace",
        type=worker_values.grace,
        metavar="DURATION",
        help="time that running jobs have to finish after a signal (default: the grace of the Jobs "
        "object)",
    )
    worker.add_argument(
        "--reload", action="store_true", help="restart when the code changes; for development"
    )
