"""An attempt leaves nothing behind in Django, SQLAlchemy, Sentry or structlog."""

import inspect
import sys

import pytest

from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.runtime.duties import outbox_programs

ESSENTIAL = [
    "blocking_attempts_close_their_connections",
    "async_attempt_replaces_a_broken_connection",
    "only_child_of_an_attempt_ends_at_sigterm",
    "failed_query_of_an_attempt_keeps_the_cursor_of_another",
    "failed_attempts_release_their_variables_without_the_garbage_collector",
]
PROGRAMS = [
    name for name, _ in inspect.getmembers(outbox_programs, inspect.isfunction) if "attempt" in name
]


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.essential if name in ESSENTIAL else pytest.mark.slow)
        for name in PROGRAMS
    ],
)
def test_program_succeeds(name, tmp_path):
    command = [sys.executable, "-m", outbox_programs.__name__, name, tmp_path]
    done = run_process(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-3000:]
