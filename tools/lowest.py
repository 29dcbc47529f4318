"""Test against the lowest dependency versions that ``pyproject.toml`` allows.

Usage: ``python -m tools.lowest ENVIRONMENT [PYTEST OPTIONS]``. The virtual environment is created
if it is missing or has other versions. Only tests that exercise third-party packages run. If the
packages cannot be downloaded, the script reports that and skips the tests, since the library is not
at fault.
"""

import os
import re
import sys
import tomllib
import venv
from pathlib import Path

from tests.harness.commands import LONG_SECONDS, run_process
from tests.harness.processes import ROOT

TOOLS = [
    "aiohttp",
    "coverage",
    "attrs",
    "django-tasks",
    "djangorestframework",
    "freezegun",
    "gevent",
    "gunicorn",
    "sentry-sdk",
    "pytest",
    "pytest-django",
    "h2",
    "hypothesis",
    "pytest-timeout",
    "pytest-xdist",
    "opentelemetry-sdk",
    "hatchling",
    "editables",
]

TESTS = [
    "tests/admin/test_event_streams.py",
    "tests/celery_adapter/test_backend.py",
    "tests/celery_adapter/test_backend_methods.py",
    "tests/celery_adapter/test_backend_urls.py",
    "tests/celery_adapter/test_result_sizes.py",
    "tests/celery_adapter/test_beat.py",
    "tests/celery_adapter/test_chords.py",
    "tests/celery_adapter/test_broker_outages.py",
    "tests/celery_adapter/test_broker_selection.py",
    "tests/celery_adapter/test_channel_methods.py",
    "tests/celery_adapter/test_deliveries.py",
    "tests/celery_adapter/test_gathering.py",
    "tests/celery_adapter/test_transport.py",
    "tests/celery_adapter/test_workers.py::test_pool_runs_each_task_once_and_stops_cleanly",
    "tests/celery_adapter/test_workers.py::test_task_that_kills_its_process_does_not_stop_its_queue",
    "tests/celery_adapter/test_workers.py::test_busy_solo_worker_leaves_earlier_and_later_tasks_to_an_idle_one",
    "tests/celery_adapter/test_workers.py::test_tasks_that_finish_during_a_restart_by_sighup_are_acknowledged",
    "tests/cli/test_certs.py",
    "tests/codec/test_msgpack.py",
    "tests/django_backends",
    "tests/etcd/test_http2.py",
    "tests/transport/grpc/test_calls.py",
    "tests/transport/grpc/test_members.py",
    "tests/client/test_client.py",
    "tests/transport/http/test_clients.py",
    "tests/transport/http/test_listener.py",
    "tests/transport/http/test_transport.py",
    "tests/machine",
    "tests/monitoring",
    "tests/rate_limits/test_storages.py",
    "tests/storage/test_snapshot_format.py",
    "tests/sync/test_participant.py",
    "tests/transport/test_event_loops.py",
    "tests/transport/test_tcp_tls.py",
]

REQUIREMENT = re.compile(r"([\w-]+)>=([\d.]+)(?:,<[\d.]+)?(;.+)?")
UNREACHED = re.compile(r"Retrying \(Retry|connection broken|timed out|name resolution", re.I)


def lowest(project: dict) -> list[str]:
    """Each package that users need, in its lowest version and with its environment marker."""
    extras = project["optional-dependencies"]
    [everything] = extras["all"]
    users = everything.partition("[")[2].strip("]").split(",")
    asked = [*project["dependencies"], *(one for extra in users for one in extras[extra])]
    asked = [one for one in asked if not one.startswith("clusterconsensus[")]
    found = {REQUIREMENT.fullmatch(one).groups("") for one in asked}
    return sorted(f"{name}=={version}{marker}" for name, version, marker in found)


def main() -> int:
    environment = Path(sys.argv[1])
    versions = lowest(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"])
    python = environment / "bin" / "python"
    made = environment / "versions"
    packages = "\n".join([*versions, *TOOLS])
    if not made.exists() or made.read_text() != packages:
        print("Installing", *versions, flush=True)
        venv.create(environment, clear=True, with_pip=True)
        install = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        options = {"capture_output": True, "text": True, "timeout": LONG_SECONDS}
        found = run_process([*install, "--no-compile", *versions, *TOOLS], **options)
        if not found.returncode:
            package = ["--no-build-isolation", "--no-deps", "--editable", ROOT]
            found = run_process([*install, *package], **options)
        if found.returncode:
            print(found.stdout, found.stderr, file=sys.stderr)
            if UNREACHED.search(found.stderr):
                print("lowest versions: NOT TRIED, because the package index is out of reach")
                return 0
            return found.returncode
        made.write_text(packages)
    # Run without this checkout's compiled extension.
    bare = {**os.environ, "CLUSTERCONSENSUS_COMPILED": "0"}
    command = [python, "-m", "pytest", "-q", "-n2", *TESTS, *sys.argv[2:]]
    return run_process(command, cwd=ROOT, env=bare, timeout=LONG_SECONDS).returncode


if __name__ == "__main__":
    sys.exit(main())
