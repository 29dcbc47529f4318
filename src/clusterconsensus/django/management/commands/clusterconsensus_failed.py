"""``manage.py clusterconsensus_failed``: lists the failed tasks of a backend, and reruns them."""

import argparse
from typing import Any, NamedTuple

from django.core.management.base import BaseCommand, CommandError

from clusterconsensus.django.management.backends import backend_of
from clusterconsensus.django.tasks.execution import Execution
from clusterconsensus.django.tasks.records import Record, Records, records_of
from clusterconsensus.errors import ConsensusError
from clusterconsensus.store.model.tickets import plain_id
from clusterconsensus.util.printable import LONGEST_ERROR, printable


class _Failure(NamedTuple):
    """The summary of a failed task. Summaries sort by their Unix time."""

    time: float
    id: str
    text: str


class Command(BaseCommand):
    """The command, which also handles the tasks that this process cannot import."""

    help = "List the failed tasks, oldest first. With --verbosity 2, add their tracebacks."

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("--backend", default="default", help="alias in TASKS")
        retry = parser.add_mutually_exclusive_group()
        retry.add_argument(
            "--retry", action="extend", nargs="+", metavar="ID", help="run these failed tasks again"
        )
        retry.add_argument("--retry-all", action="store_true", help="run all failed tasks again")

    def handle(self, *args: str, **options: Any) -> None:
        backend = backend_of(options["backend"])
        try:
            records = records_of(backend)
            # A task whose queue entry is gone will never run. Mark it as failed, to include it.
            Execution(backend, records).sweep()
            if options["retry"]:
                self._rerun_named(records, options["retry"])
                return
            is_verbose = options["verbosity"] > 1
            failures = sorted(_summarize(each, is_verbose=is_verbose) for each in records.failed())
            if options["retry_all"]:
                self._rerun(records, [failure.id for failure in failures])
            else:
                for failure in failures:
                    self.stdout.write(failure.text)
        except ConsensusError as error:
            raise CommandError(error) from error

    def _rerun_named(self, records: Records, given_ids: list[str]) -> None:
        """Enqueue the tasks of ``--retry`` again, and then report those that had not failed."""
        distinct_ids = list(dict.fromkeys(plain_id(id) for id in given_ids))
        refused = self._rerun(records, distinct_ids)
        if refused:
            raise CommandError(f"no failed task has the id {printable(', '.join(refused))}")

    def _rerun(self, records: Records, ids: list[str]) -> list[str]:
        """Enqueue failed tasks again, and print their number. Return the ids that were refused."""
        refused = [id for id in ids if not records.rerun(id)]
        self.stdout.write(f"Tasks enqueued again: {len(ids) - len(refused)}")
        return refused


def _summarize(record: Record, *, is_verbose: bool) -> _Failure:
    """Describe a failed task in one line, followed by its tracebacks if ``is_verbose``."""
    time = record.finished_at or record.enqueued_at
    fields = f"{time:%Y-%m-%d %H:%M:%S%z}", record.id, record.path, record.cause()
    lines = ["  ".join(map(printable, fields))]
    if is_verbose:
        for error in record.errors:
            for line in error["traceback"].splitlines():
                lines.append(f"    {printable(line, LONGEST_ERROR)}")
    return _Failure(time.timestamp(), record.id, "\n".join(lines))
