"""Worker processes for tests."""

import contextlib
import sys

from tests.harness.processes import Process, at_home, read_text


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
