"""The DAG of the Airflow test: one task, four in parallel, and a last one. Each notes its runs."""

import os
import time
from datetime import UTC, datetime
from pathlib import Path

from airflow.sdk import dag, task

HOME = Path(os.environ["AIRFLOW_HOME"])


def note(text):
    with open(HOME / "notes", "a") as file:
        file.write(f"{text}\n")


@task
def split():
    note("split")
    return [1, 2, 3, 4]


@task
def square(number):
    """Run until the file ``go`` exists."""
    note(f"square-{number}")
    while not (HOME / "go").exists():
        time.sleep(0.1)
    return number**2


@task
def total(squares):
    note(f"total-{sum(squares)}")


@dag(schedule="@once", start_date=datetime(2020, 1, 1, tzinfo=UTC), is_paused_upon_creation=False)
def sum_of_squares():
    total(square.expand(number=split()))


sum_of_squares()
