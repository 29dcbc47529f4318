"""Hosts that run ``shop`` with the settings and commands of the page "Django without Redis"."""

import contextlib
import http.client
import json
import os
import signal
import sys
from pathlib import Path
from typing import NamedTuple

import django

from tests.harness.commands import run_process
from tests.harness.members import member_pid, stop_member
from tests.harness.ports import Ports
from tests.harness.processes import Process, at_home, read_text
from tests.harness.waiting import until
from tests.support.documents import example, read, value
from tests.support.patience import PATIENCE

SETTINGS = example("django/settings")
MIGRATE = example("django/migrate")
COPY_SESSIONS = example("django/copy-sessions")
LAPTOP = example("django/laptop").splitlines()
SERVICES = example("django/services").splitlines()
SHORT_TIMEOUT = value("django/short-timeout").removeprefix("CLUSTERCONSENSUS_SET=")
LIMIT = 5

PROJECT = f"""
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["*"], "shop.views"
INSTALLED_APPS = {["django_tasks"] * (django.VERSION < (6,))} + ["rest_framework"]
MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
REST_FRAMEWORK = {{"DEFAULT_AUTHENTICATION_CLASSES": [], "UNAUTHENTICATED_USER": None}}
LOGGING = {{
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {{"console": {{"class": "logging.StreamHandler", "level": "ERROR"}}}},
    "root": {{"handlers": ["console"]}},
}}
"""
FILES = {
    "manage.py": "from django.core import management\nmanagement.execute_from_command_line()",
    "shop/__init__.py": "",
    "shop/settings.py": PROJECT + SETTINGS,
    "shop/views.py": read(Path(__file__).with_name("shop.py")),
    "shop/wsgi.py": "from django.core import wsgi\napplication = wsgi.get_wsgi_application()",
}


class Reply(NamedTuple):
    status: int
    value: object
    cookie: str


class Host(contextlib.ExitStack):
    """A directory with the project, and the processes that run in it."""

    def __init__(self, home, address=None, files=FILES, **variables):
        super().__init__()
        self.name, self.home, self.data, self.address = home.name, home, home / "data", address
        self.processes, self.is_killed = [], False
        variables["DIRECTORY"] = str(self.data)
        self.environment = at_home(home) | {
            "DJANGO_SETTINGS_MODULE": "shop.settings",
            "SHOP_LIMIT": str(LIMIT),
            **{f"CLUSTERCONSENSUS_{name}": value for name, value in variables.items()},
        }
        for name, text in files.items():
            (home / name).parent.mkdir(parents=True, exist_ok=True)
            (home / name).write_text(text)
        self.callback(lambda: print(f"-- {self.name}\n{self.log()[-3000:]}"))
        self.callback(stop_member, self.data)

    def log(self):
        return read_text(self.home / "log")

    def started_tasks(self):
        return read_text(self.home / "started").split()

    def start(self, command, **variables):
        """Start a command line of the page in the background."""
        options = {"cwd": self.home, "env": self.environment | variables, "is_group": True}
        process = Process(_arguments(command), self.home / "log", **options)
        self.processes.append(self.enter_context(process))
        return process

    def start_services(self, **variables):
        for command in SERVICES:
            self.start(command.replace("0.0.0.0:8000", self.address), **variables)

    def run(self, command, *arguments, seconds=2 * PATIENCE):
        """Return the output of a command, which must succeed."""
        options = {"cwd": self.home, "env": self.environment, "capture_output": True, "text": True}
        done = run_process([*_arguments(command), *arguments], timeout=seconds, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def shell(self, program, **options):
        return self.run("python manage.py shell --verbosity 0 --command", program, **options)

    def make_master(self, name):
        command = f"clusterconsensus master transfer {name}"
        until(lambda: self.run(command), f"{name} is master", ignoring=AssertionError)

    def kill(self):
        """Kill all processes. They are frozen first, so that none reacts to another's death."""
        member, self.is_killed = member_pid(self.data), True
        for number in (signal.SIGSTOP, signal.SIGKILL):
            os.kill(member, number)
            for process in self.processes:
                os.killpg(process.pid, number)

    def get(self, path, cookie=""):
        """Return a reply, or None if the server is not running."""
        client = http.client.HTTPConnection(self.address, timeout=2 * PATIENCE)
        with contextlib.closing(client):
            try:
                client.request("GET", path, headers={"Cookie": cookie})
                response = client.getresponse()
                body = response.read()
            except ConnectionError, http.client.IncompleteRead:
                return None
        if not body:  # the server died between the head and the body
            return None
        value = json.loads(body) if response.status in (200, 429) else body
        cookie = response.getheader("Set-Cookie", cookie).partition(";")[0]
        return Reply(response.status, value, cookie)

    def wait_until_serving(self):
        until(lambda: self.get("/basket"), f"{self.name} serves", pause=0.05)

    def finished(self, id, seconds=PATIENCE):
        """Wait for the end of a task, and return its receipt."""

        def receipt():
            reply = self.get(f"/receipt/{id}")
            assert reply.status == 200, f"task {id} is lost"
            return reply.value["status"] not in ("READY", "RUNNING") and reply.value

        return until(receipt, f"task {id} has finished", seconds=seconds, pause=0.2)


def _arguments(command):
    program, *arguments = command.split()
    return [sys.executable, *([] if program == "python" else ["-m", program]), *arguments]


@contextlib.contextmanager
def three_hosts(base, files=FILES):
    """Yield the hosts of one cluster, without processes."""
    with Ports() as ports, contextlib.ExitStack() as stack:
        shared = {
            "MEMBERS": ",".join(f"{name}={ports.take()}" for name in "abc"),
            "SET": f"submit_timeout_seconds={PATIENCE}s",
        }
        yield [
            stack.enter_context(
                Host(base / name, ports.take(), files, NAME=name, CLIENT=ports.take(), **shared)
            )
            for name in "abc"
        ]
