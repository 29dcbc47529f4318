"""``serve`` loads its code before the member starts, because an import blocks the event loop."""

import sys
from contextlib import closing

import pytest

from tests.harness.commands import process_output
from tests.participant.helpers import Ports
from tests.support.patience import PATIENCE

PROGRAM = """
import os, sys
from clusterconsensus.cli import main
from clusterconsensus.cli.commands import serve

class Store(serve.Store):
    async def start(self):
        await super().start()
        loaded.update(sys.modules)

def report(_):
    print(*sys.modules.keys() - loaded, flush=True)
    os._exit(0)

loaded, serve.Store, serve.notify_service_manager = set(), Store, report
main(sys.argv[1:])
"""


@pytest.mark.slow
def test_running_member_opens_its_listeners_without_importing_the_library(tmp_path):
    with closing(Ports()) as ports:
        options = ["--name=a", f"--members=a={ports.take()}", f"--client={ports.take()}"]
        command = [sys.executable, "-c", PROGRAM, "serve", *options, "--directory", tmp_path]
        late = process_output(command, text=True, timeout=PATIENCE).split()
    assert [name for name in late if name.startswith("clusterconsensus")] == []
