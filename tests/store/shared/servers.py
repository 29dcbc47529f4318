"""Runs an application server on a generated module, and sends requests to it."""

import contextlib
import http.client
import textwrap

from tests.harness.processes import Process, at_home
from tests.support.patience import PATIENCE


@contextlib.contextmanager
def running(command, home, **modules):
    """Yield a process that runs in ``home`` and writes to the file ``log`` there."""
    for name, source in modules.items():
        (home / f"{name}.py").write_text(textwrap.dedent(source))
    (log := home / "log").write_text("")
    try:
        with Process(command, log, is_group=True, cwd=home, env=at_home(home)) as process:
            yield process
    finally:
        print(log.read_text())


def get(address, path="/"):
    """Return the body of a response, or None if the server is starting or reloading."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=PATIENCE)) as client:
        try:
            client.request("GET", path)
            return client.getresponse().read().decode()
        except ConnectionError, http.client.IncompleteRead:
            return None
