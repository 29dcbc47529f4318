"""``manage.py clusterconsensus_failed``: lists the failed tasks of a backend, and reruns them."""

from __future__ import annotations

import argparse
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from clusterconsensus import ConsensusError
from clusterconsensus.django.management.backends import backend_of
from clusterconsensus.django.tasks.execution import Execution
from clusterconsensus.django.tasks.records import Record, Records, records_of
from clusterconsensus.store.model.tickets import plain_id
from clusterconsensus.util.printable import LONGEST_ERROR, printable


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
            Execution(backend, records).sweep()  # a task that has lost its entry has failed too
            if ids := [plain_id(each) for each in options["retry"] or ()]:
                if refused := self._rerun(records, [*dict.fromkeys(ids)]):
                    raise CommandError(f"no failed task has the id {printable(', '.join(refused))}")
                return
            failed = sorted(_summary(each, options["verbosity"] > 1) for each in records.failed())
            if options["retry_all"]:
                self._rerun(records, [id for _, id, _ in failed])
            else:
                for _, _, text in failed:
                    self.stdout.write(text)
        except ConsensusError as error:
            raise CommandError(error) from error

    def _rerun(self, records: Records, ids: list[str]) -> list[str]:
        """Enqueue failed tasks again, and return the other ids."""
        refused = [id for id in ids if not records.rerun(id)]
        self.stdout.write(f"Tasks enqueued again: {len(ids) - len(refused)}")
        return refused


def _summary(record: Record, is_verbose: bool) -> tuple[float, str, str]:
    """Return when a task failed, its id, and a line with its last error or also its tracebacks."""
    time = record.finished_at or record.enqueued_at
    fields = f"{time:%Y-%m-%d %H:%M:%S%z}", record.id, record.path, record.cause()
    lines = ["  ".join(map(printable, fields))]
    for error in record.errors if is_verbose else ():
        lines += [
            f"    {printable(line, LONGEST_ERROR)}" for line in error["traceback"].splitlines()
        ]
    return time.timestamp(), record.id, "\n".join(lines)
