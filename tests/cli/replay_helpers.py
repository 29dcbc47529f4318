"""A project with a class and its data, for the tests of ``replay``."""

import contextlib
import json
import re
import runpy
import sys
import tempfile

from clusterconsensus import Settings
from clusterconsensus.cli.main import main
from clusterconsensus.sync import Participant

SHOP = """
import logging, os
from dataclasses import dataclass
from clusterconsensus import Machine, Refusal, query
import pricing

def note(text, pod=%(pod)s):
    print(pod, text)

%(record)s
    fee: int = 0
    postage: int = 0
    currency: str = %(currency)s
    %(field)s

def new_order():
    return Order(fee=5)

class Shop(Machine, version=%(version)s):
    orders: dict[str, Order] = {}

    def load(self, count: int) -> None:
        self.orders = {f"old{n}": Order(fee=5, currency="EUR") for n in range(count)}

    def place(self, key: str) -> None:
        %(place)s

    def _on_web(self, key):
        self.orders[key] = Order(fee=5)

    def %(ship)s(self, key: str) -> Order | None:
        self.orders[key].postage = %(postage)s
        return %(shipped)s

    def sweep(self) -> None:
        self.orders["old3"].postage = %(swept)s

    def cancel(self, key: str) -> None:
        del self.orders[key]

    @query
    def count(self) -> int:
        return len(self.orders)
"""

PUT = "self.orders[key] = "

EURO = "Order(fee=5, currency='EUR')"

BASE = {
    "pod": "''", "record": "@dataclass\nclass Order:", "currency": "'EUR'", "field": "",
    "version": "«1|2»", "postage": 3, "swept": 3, "helper": 5, "place": PUT + EURO,
    "ship": "ship", "shipped": None,
}  # fmt: skip

CALLS = [
    ["load", [5], {}],
    ["place", ["web1"], {}],
    ["ship", ["old1"], {}],
    ["ship", ["unknown"], {}],
    ["sweep", [], {}],
    ["place", ["web2"], {}],
]


class Project:
    """Two versions of an application, and the directory of a member that runs the first."""

    def __init__(self, path, capsys, monkeypatch):
        self.path = path
        self.data = path / "data"
        self.capsys = capsys
        self.monkeypatch = monkeypatch
        for name in ("previous", "current", "scratch"):
            (path / name).mkdir()
        monkeypatch.chdir(path / "current")
        monkeypatch.setattr(tempfile, "tempdir", str(path / "scratch"))

    def write(self, text, module="shop"):
        """Write both versions of a module, in which an edit is «previous|current»."""
        for side, group in (("previous", r"\1"), ("current", r"\2")):
            (self.path / side / f"{module}.py").write_text(re.sub(r"«(.*?)\|(.*?)»", group, text))

    def edit(self, parts):
        self.write(SHOP % (BASE | parts))
        self.write(f"def fee(): return {(BASE | parts)['helper']}", "pricing")

    def move(self, module, folder):
        for side in (self.path / "previous", self.path / "current"):
            (side / folder).mkdir()
            (side / f"{module}.py").rename(side / folder / f"{module}.py")

    @contextlib.contextmanager
    def member(self, **settings):
        with self.monkeypatch.context() as patch:
            patch.syspath_prepend(self.path / "previous")
            state = runpy.run_path(self.path / "previous/shop.py", run_name="shop")["Shop"]()
            sys.modules.pop("pricing", None)
        with Participant(
            cluster="shop",
            member="a",
            members={"a": "127.0.0.1:0"},
            state=state,
            directory=self.data,
            settings=Settings(**settings),
        ) as member:
            yield member

    def log(self, calls=CALLS, **settings):
        with self.member(**settings) as member:
            member.submit_all(calls)

    def run(self, *options, source=None):
        self.capsys.readouterr()
        common = ["--state", "shop:Shop", "--previous", "../previous"]
        status = main(["replay", str(source or self.data), *common, *options])
        assert not list((self.path / "scratch").iterdir())
        return status, *self.capsys.readouterr()

    def report(self, expected_status, *options, **source):
        status, output, errors = self.run("--json", *options, **source)
        assert status == expected_status, output + errors
        return json.loads(output)

    def difference(self, **source):
        return list(self.report(1, **source)["difference"].values())[1:]
