"""A small single-member program for tests of unusual process environments."""

import sys
from collections.abc import Sequence

from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.support.patience import PATIENCE

BEGINNING = """
import asyncio, logging, os, sys, threading, time
from clusterconsensus import *

class Count:
    n = 0

    def apply(self, change, context):
        self.n += 1
        return self.n

    def snapshot(self):
        return str(self.n).encode()

    def install(self, snapshot):
        self.n = int(snapshot.read())

def make(directory=sys.argv[1], kind=Participant, name="a", port=0, **more):
    address = f"127.0.0.1:{port}"
    return kind(cluster="shop", member=Member(name, address), state=Count(), directory=directory,
                transport=TcpTransport(address), settings=Settings(segment_bytes=65536), **more)
"""


def run(
    program: str,
    *words: object,
    beginning: str = BEGINNING,
    before: Sequence[str] = (),
    **options: object,
) -> list[str]:
    """Run a program, which must report no errors, and return its output lines."""
    found = run_process(
        [*before, sys.executable, "-W", "error", "-c", beginning + program, *map(str, words)],
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        **{"cwd": ROOT, **options},
    )
    assert (found.returncode, found.stderr) == (0, ""), found.stdout + found.stderr
    return found.stdout.splitlines()
