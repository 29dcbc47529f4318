"""Runs a group of examples in one namespace, as a cluster of one member on loopback."""

import ast
import inspect
import re
import textwrap
from pathlib import Path

from tests.harness.processes import ROOT
from tests.support.documents import examples, read

ADDRESS = re.compile(r"\b\d+\.\d+\.\d+\.(\d+):(\d+)")
OTHER_MEMBERS = re.compile(r', "[bc]": "[\d.:]+"')
PRINTS = re.compile(r"print\(.*\)  # (.*)")


def stated_output(source):
    """Return the output that an example states in the comments of its ``print`` calls."""
    return "".join(f"{line}\n" for line in PRINTS.findall(source))


def as_program(source):
    """Return a program that runs an async example."""
    body = textwrap.indent(source, "    ")
    return f"import asyncio\nasync def main():\n{body}\nasyncio.run(main())"


class Page:
    """A group of examples. ``remaining`` holds those that no test step has taken yet.

    For a program in ``examples``, give its path instead of a group; ``text`` is then its source.
    """

    def __init__(self, group, ports):
        is_program = group.endswith(".py")
        self.text = read(ROOT / group) if is_program else None
        self.remaining = {} if is_program else examples(group, "python")
        self.names = {"__name__": __name__}
        self._ports = ports
        self._addresses = {}

    def __getitem__(self, name):
        return self.names[name]

    def localize(self, text):
        """Drop the members b and c, use reserved loopback ports, and keep data in this folder."""

        def local(match):
            key = max(int(match[1]), 1), match[2]  # 0.0.0.0, 10.0.0.1 and 127.0.0.1 are one host
            if key not in self._addresses:
                self._addresses[key] = self._ports.take()
            return self._addresses[key]

        text = text.replace("/var/lib/", f"{Path.cwd()}/var/")
        return ADDRESS.sub(local, OTHER_MEMBERS.sub("", text))

    def take(self, name):
        """Return a remaining example, localized."""
        return self.localize(self.remaining.pop(name))

    def execute(self, source, /, **names):
        """Execute source code. Return a coroutine if it awaits at the top level."""
        self.names.update(names)
        return eval(compile(source, "<manual>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), self.names)

    def run(self, name, /, **names):
        """Execute a block that does not await."""
        assert not inspect.iscoroutine(self.execute(self.take(name), **names))

    async def arun(self, name, /, body="...", **names):
        """Execute a block in the running loop, with ``body`` in place of its ``...`` line."""
        source = self.take(name).replace("    ...\n", f"    {body}\n")
        await self.execute(source.replace("asyncio.run(main())", "await main()"), **names)
