"""Options of ``store``."""

import argparse
from typing import Any

from clusterconsensus.cli.parsers.common import Commands, add_actions, add_command, add_json
from clusterconsensus.cli.parsers.connection import add_connection
from clusterconsensus.command_line import values

STATUSES = (
    "Exit status: 0 success; 1 nothing to break, remove or requeue; 2 invalid options; 3 the "
    "cluster is unavailable, try again later; 4 request rejected; 5 outcome unknown: the change "
    "may still be applied."
)

LISTINGS = {
    "overview": "show the store's size and the first rows of each listing",
    "locks": "list locks and semaphores with their holders and waiters",
    "leaders": "list elections with their leaders",
    "queues": "list queues with their depth and number of dead letters",
    "dead-letters": "list the dead letters of a queue with their errors",
    "tasks": "list waiting, running or failed tasks, without their arguments",
    "schedules": "list schedules with their latest and next runs",
    "leases": "list leases with their remaining time and keys",
}


def add_to(commands: Commands) -> None:
    """Add ``store`` and its actions."""
    summary = "list locks, queues and schedules; break a lock; remove or requeue entries"
    actions = add_actions(add_command(commands, "store", summary, epilog=STATUSES))

    def add(
        action: str, summary: str, description: str = "", **more: Any
    ) -> argparse.ArgumentParser:
        parser = add_command(actions, action, summary, description, STATUSES, **more)
        add_connection(parser)
        add_json(parser)
        return parser

    for action, summary in LISTINGS.items():
        _add_listing_options(add(action, summary), action)

    parser = add(
        "break-lock",
        "take a lock from its holder",
        "Take a lock from its holder. The next waiter acquires it at once, possibly before the "
        "old holder has stopped its work.",
    )
    parser.add_argument("name", type=values.encoded, metavar="NAME", help="name of the lock")
    parser.add_argument(
        "--kind",
        choices=("lock", "rwlock", "semaphore", "election", "schedule"),
        default="lock",
        help="kind of lock (default lock); 'election' removes a leader, 'schedule' a running job",
    )
    parser.add_argument(
        "--token",
        type=values.whole_number(1, 2**63 - 1),
        metavar="N",
        help="remove only the holder with this fencing token; required if there are several",
    )

    parser = add("cancel", "remove one waiting entry from a queue")
    _add_queue(parser)
    parser.add_argument("id", type=values.text, metavar="ID", help="id of an entry or task")

    parser = add(
        "clear",
        "remove all waiting entries from a queue",
        "Remove all ready and delayed entries from a queue. Running entries and dead letters stay.",
    )
    _add_queue(parser)

    parser = add("requeue", "put one or all dead letters of a queue back into it")
    parser.set_defaults(action="requeue")
    _add_queue(parser)
    parser.add_argument(
        "id",
        nargs="?",
        type=values.text,
        metavar="ID",
        help="id of an entry or task (default: all)",
    )

    parser = add("discard", "delete one or all dead letters of a queue")
    _add_queue(parser)
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument(
        "id", nargs="?", type=values.text, metavar="ID", help="id of an entry or task"
    )
    which.add_argument("--all", action="store_true", help="delete all dead letters of the queue")

    parser = add(
        "remove-schedule",
        "delete the record of a schedule that no longer runs",
        "Delete the record of a schedule that no longer runs, so that it is not reported as "
        "overdue. A runner that still has the schedule creates it again, and can miss a tick.",
    )
    parser.add_argument("name", type=values.encoded, metavar="NAME", help="name of the schedule")


def _add_queue(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("queue", type=values.encoded, metavar="QUEUE", help="name of the queue")


def _add_listing_options(parser: argparse.ArgumentParser, action: str) -> None:
    if action == "dead-letters":
        _add_queue(parser)
    elif action == "tasks":
        parser.add_argument(
            "status",
            nargs="?",
            default="waiting",
            metavar="STATUS",
            help="waiting (default), running or failed; succeeded tasks cannot be listed",
        )
        parser.add_argument(
            "--queue",
            action="append",
            help="list only the tasks of these queues; separate names with commas, or repeat it",
        )
    elif action not in ("overview", "leases"):
        parser.add_argument(
            "--prefix",
            type=values.encoded,
            metavar="TEXT",
            help="list only names that begin with TEXT",
        )
    parser.add_argument(
        "--limit",
        type=values.whole_number(1, 1000),
        default=10 if action == "overview" else 100,
        metavar="N",
        help="maximum number of rows in a listing (default %(default)s, at most 1000)",
    )
    if action != "overview":
        parser.add_argument(
            "--cursor", help="continue at the cursor that the previous page printed"
        )
    if action != "tasks":
        parser.add_argument(
            "--local",
            action="store_true",
            help="show one member's copy, which may be stale; works without a majority",
        )
