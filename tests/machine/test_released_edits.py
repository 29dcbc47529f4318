"""Members, directories and backups of 0.12.0, whose log holds its master's defaults."""

import json
import os
import sys
from contextlib import ExitStack

import pytest

from tests.harness.commands import process_output
from tests.harness.ports import free_ports
from tests.harness.processes import PIPES, ROOT, Process
from tests.harness.waiting import until
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.releases import ALL_RELEASES, unpacked

pytestmark = [pytest.mark.slow, pytest.mark.needs("git")]

CURRENT = ROOT / "src"
SALES = "lambda shop: [each.currency for each in shop.sales.values() if each.name]"


WITHOUT_EXCERPTS = "33bda6c5"  # 0.12.0


def options(source):
    return {"cwd": ROOT, "env": os.environ | {"PYTHONPATH": str(source)}}


class Members(ExitStack):
    def __init__(self, base, names, edit):
        super().__init__()
        self.base = base
        self.edit = edit
        self.running = {}
        ports = zip(names, free_ports(len(names)), strict=True)
        self.addresses = {name: f"127.0.0.1:{port}" for name, port in ports}

    def start(self, name, source, number):
        """Kill a member if it runs, and start it with a version of the library and the class."""
        if name in self.running:
            self.running[name].end()
        command = [sys.executable, "-m", "tests.machine.released_shops", "serve", name]
        command += [self.base / name, json.dumps(self.addresses), number, self.edit]
        process = Process(command, self.base / f"{name}.log", **PIPES, **options(source))
        self.running[name] = self.enter_context(process)

    def ask(self, name, expression):
        self.running[name].write_line(expression.encode())
        return json.loads(self.running[name].read_line())

    def call(self, name, method, argument):
        self.ask(name, f"member.submit({[method, [argument], {}]}, timeout={PATIENCE})")

    def currencies(self, name):
        return self.ask(name, f"member.read({SALES}, timeout={PATIENCE})")


def test_class_is_deployed_and_rolled_back_beside_a_released_member(tmp_path, tmp_path_factory):
    def sell_under_each_library(currency):
        for master in "ab":
            members.currencies(master)
            members.ask(master, f"member.transfer_master({master!r}, timeout={PATIENCE}) and 0")
            members.call("c", "sell", f"new {len(expected)}")
            expected.append(currency)
        for name in "abc":
            assert members.currencies(name) == expected
            assert members.ask(name, "member.status().divergences") == 0

    released = unpacked(ALL_RELEASES[-1].commit, tmp_path_factory)
    sources = {"a": released, "b": CURRENT, "c": CURRENT}
    expected = []
    with Members(tmp_path, "abc", "branch") as members:
        for name in "abc":
            members.start(name, sources[name], 1)
        members.call("a", "load", 3000)
        for name, number in [("a", 2), ("b", 2), ("a", 1), ("b", 1), ("b", 2), ("c", 2), ("a", 2)]:
            sell_under_each_library("EUR")
            members.ask(name, "member.close()")
            members.start(name, sources[name], number)
            members.currencies(name)
        until(lambda: members.ask("a", "member.status().state_version") == 2, "the new version")
        sell_under_each_library("USD")


def test_directory_and_backup_without_excerpts_open_with_a_warning(tmp_path, tmp_path_factory):
    def run(source, *arguments):
        command = [sys.executable, "-m", "clusterconsensus", "snapshot", *arguments]
        process_output(command, **options(source))

    def warnings():
        return (tmp_path / "a.log").read_text().count("that could not be checked")

    released = unpacked(WITHOUT_EXCERPTS, tmp_path_factory)
    with Members(tmp_path, "a", "pod name") as members:
        members.start("a", released, 1)
        members.call("a", "sell", "first")
        members.call("a", "load", 1)
        members.running["a"].end()
        run(released, "save", tmp_path / "a", tmp_path / "backup")
        members.start("a", CURRENT, 1)
        assert members.currencies("a") == ["EUR"]
        assert not warnings()
        members.running["a"].end()
        (tmp_path / "a").rename(tmp_path / "lost")
        identity = ["--cluster", "shop", "--name", "a", "--address", members.addresses["a"]]
        run(CURRENT, "restore", tmp_path / "backup", tmp_path / "a", *identity)
        members.start("a", CURRENT, 1)
        assert members.currencies("a") == ["EUR"]
        assert warnings() == 1
