"""Runs Celery's own integration tests, unchanged, on the broker and the result backend.

pip downloads the tests with the source distribution of the installed Celery. Their tasks keep notes
in a Valkey, so `valkey-server` must be on the PATH. The tests can connect to no other server.
Further arguments, such as `-k chord`, go to pytest.
"""

import argparse
import importlib.metadata
import os
import shutil
import signal
import sys
import tarfile
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests.harness.commands import LONG_SECONDS, run_process
from tests.harness.members import stop_member
from tests.harness.ports import Ports, is_listening
from tests.harness.processes import ROOT, Process
from tests.harness.waiting import until

FILES = ["test_tasks.py", "test_inspect.py", "test_canvas.py", "test_group_chains.py"]
"""The other files test particular backends, or parts of Celery that use no broker."""
PLUGINS = ["tests.celery_adapter.upstream_plugin", "pytest_timeout", "celery.contrib.pytest"]
SAMPLE_SECONDS = 600


def download_tests(work):
    """Unpack only the tests and their settings, so that they import the installed Celery."""
    version = importlib.metadata.version("celery")
    pip = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--no-binary", "celery"]
    run_process([*pip, "-d", work, f"celery=={version}"], check=True, timeout=LONG_SECONDS)
    with tarfile.open(work / f"celery-{version}.tar.gz") as archive:
        for member in archive:
            path = Path(*Path(member.name).parts[1:])
            is_wanted = member.isfile() and path.parts[0] in {"t", "pyproject.toml"}
            if is_wanted and ".." not in path.parts:
                (work / path).parent.mkdir(parents=True, exist_ok=True)
                (work / path).write_bytes(archive.extractfile(member).read())


def variables(work, address, options):
    """Return the environment of the tests, which names only servers of this run."""
    foreign = ("CELERY_", "CLUSTERCONSENSUS_", "PYTEST_")
    host, port = address.split(":")
    return {name: value for name, value in os.environ.items() if not name.startswith(foreign)} | {
        "TEST_BROKER": f"redis://{address}"
        if "broker" in options.valkey
        else "clusterconsensus://",
        "TEST_BACKEND": f"redis://{address}",  # see the plugin
        "REDIS_HOST": host,
        "REDIS_PORT": port,
        "CLUSTERCONSENSUS_DIRECTORY": str(work / "store"),
        "C_FORCE_ROOT": "1",
        "WORKER_LOGLEVEL": "INFO",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTHONPATH": os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")])),
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--all", action="store_true", help="run all tests, not the fixed sample")
    parser.add_argument(
        "--valkey",
        nargs="+",
        choices=["broker", "backend"],
        default=[],
        help="use Valkey for these parts, for comparison",
    )
    options, arguments = parser.parse_known_args()
    if not (server := shutil.which("valkey-server")):
        parser.error("valkey-server must be on the PATH; conda-forge has it")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="celery-")))
        stack.callback(stop_member, work / "store")
        download_tests(work)
        address = stack.enter_context(Ports()).take()
        host, port = address.split(":")
        valkey = [server, "--bind", host, "--port", port, "--save", ""]
        stack.enter_context(Process(valkey, work / "valkey.log", cwd=work))
        until(lambda: is_listening(address), "Valkey listens")

        paths = [work / "t" / "integration" / name for name in FILES]
        command = [sys.executable, "-u", "-m", "pytest", "--tb=short", "--disable-warnings"]
        command += [f"-p{name}" for name in PLUGINS]
        command += ["--sample"] * (not options.all)
        command += ["--valkey-backend"] * ("backend" in options.valkey)
        return run_process(
            [*command, *filter(Path.exists, paths), *arguments],
            cwd=work,
            env=variables(work, address, options),
            timeout=LONG_SECONDS if options.all else SAMPLE_SECONDS,
        ).returncode


if __name__ == "__main__":
    sys.exit(main())
