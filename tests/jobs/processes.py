"""Worker processes for tests."""

import contextlib
import json
import sys
from http.client import HTTPConnection

from tests.harness.processes import Process, at_home, read_text
from tests.support.patience import PATIENCE


class Site(contextlib.ExitStack):
    """A directory with a program, and the processes that run in it."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        self.environment = at_home(directory)
        self.callback(lambda: print("\n".join(self.lines("log"))[-4000:]))

    def write(self, path, text):
        (self.directory / path).parent.mkdir(exist_ok=True)
        (self.directory / path).write_text(text)

    def lines(self, path):
        return read_text(self.directory / path).splitlines()

    def logged(self, text):
        return sum(text in line for line in self.lines("log"))

    def python(self, *arguments):
        options = {"cwd": self.directory, "env": self.environment, "stdout": None}
        process = Process([sys.executable, *arguments], self.directory / "log", **options)
        return self.enter_context(process)

    def worker(self, *arguments):
        return self.python("-m", "clusterconsensus", "worker", *arguments)


def request(address, method, path):
    """Return the JSON of a response, or its status if that is not 200."""
    with contextlib.closing(HTTPConnection(address, timeout=PATIENCE)) as web:
        web.request(method, path)
        response = web.getresponse()
        return json.load(response) if response.status == 200 else response.status
