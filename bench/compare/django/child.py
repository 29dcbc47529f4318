"""A process of the project: ``child.py PARENT CONFIGURATION_FILE [MANAGEMENT COMMAND]``.

Without a management command it is a web process, which executes the parent's commands.
"""

import io
import json
import os
import random
import sys
from importlib import import_module
from pathlib import Path
from time import monotonic

from django.conf import settings
from django.core.management import call_command, execute_from_command_line
from django.core.wsgi import get_wsgi_application

from bench.support.processes import BenchError, Command, die_with_parent, serve_blocking


class Web:
    """A WSGI application with its visitors. Each method executes the command of its name."""

    def __init__(self) -> None:
        self._application = get_wsgi_application()
        self._visitors: list[tuple[str, str]] = []
        """The session key and the name of each."""

    def started(self, command: Command) -> None:
        pass

    def manage(self, command: Command) -> None:
        call_command(command.path, verbosity=0)

    def log_in(self, command: Command) -> None:
        for number in range(command.count):
            session = import_module(settings.SESSION_ENGINE).SessionStore()
            session.update({"name": f"{os.getpid()}-{number}", "basket": list(range(20))})
            session.save()
            self._visitors.append((session.session_key, session["name"]))

    def requests(self, command: Command) -> list[float]:
        """Send requests of random visitors for some seconds, and return their durations."""
        durations, end = [], monotonic() + command.seconds
        while (began := monotonic()) < end or not durations:
            self._request(command.path, *random.choice(self._visitors))
            durations.append(monotonic() - began)
        return durations

    def _request(self, path: str, session_key: str, name: str) -> None:
        request = {
            "REQUEST_METHOD": "GET",
            "PATH_INFO": path,
            "SERVER_NAME": "localhost",
            "SERVER_PORT": "80",
            "HTTP_COOKIE": f"sessionid={session_key}",
            "wsgi.input": io.BytesIO(),
            "wsgi.url_scheme": "http",
        }
        response = self._application(request, lambda *_: None)
        body = b"".join(response)
        response.close()
        if response.status_code != 200 or json.loads(body) != name:
            raise BenchError(f"{path} returned {response.status_code} and {body!r:.200}")

    def enqueue(self, command: Command) -> list[tuple[float, float]]:
        """Enqueue tasks with numbers from ``outstanding`` on; return each call's start and end."""
        from bench.compare.django.project import note

        calls = []
        for number in range(command.outstanding, command.outstanding + command.count):
            began = monotonic()
            note.enqueue(number, command.path)
            calls.append((began, monotonic()))
        return calls


def main() -> None:
    die_with_parent()
    variables, options = json.loads(Path(sys.argv[2]).read_text())
    os.environ.update(variables)
    settings.configure(**options)
    if sys.argv[3:]:
        os.dup2(2, 1)  # the parent does not read a worker's output
        execute_from_command_line(["manage.py", *sys.argv[3:]])
    else:
        web = Web()
        serve_blocking(lambda command: getattr(web, command.do)(command))


if __name__ == "__main__":
    main()
