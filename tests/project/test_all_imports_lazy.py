"""What an import registers is also registered under ``PYTHON_LAZY_IMPORTS=all``."""

import os
import sys

import pytest

from tests.harness.commands import run_process

PROGRAMS = {
    "transport": """
import sys
assert "ssl" not in sys.modules  # gevent must still be able to patch it
from kombu.transport import TRANSPORT_ALIASES
assert "clusterconsensus" in TRANSPORT_ALIASES
""",
    "signals": """
from celery import signals
from clusterconsensus.celery import Transport
assert Transport and signals.worker_init.receivers and len(signals.task_received.receivers) == 3
""",
    "checks": """
from clusterconsensus.django import store_of
from django.core.checks.registry import registry
assert store_of and any("clusterconsensus" in each.__module__ for each in registry.get_checks())
""",
}


def run(program, mode):
    variables = os.environ | {"PYTHON_LAZY_IMPORTS": mode}
    done = run_process([sys.executable, "-c", program], env=variables, capture_output=True)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_registration_happens_if_all_imports_are_lazy(name):
    run(PROGRAMS[name], "all")


def test_start_of_an_ordinary_process_imports_neither_the_package_nor_kombu():
    run("import sys; assert not {'clusterconsensus', 'kombu'} & set(sys.modules)", "normal")
