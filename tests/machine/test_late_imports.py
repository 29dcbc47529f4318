"""Late imports and constants count as part of the program. Only the caller runs a lazy import."""

import importlib
import sys
import threading
import uuid

import msgspec
import pytest

from clusterconsensus import ApplyError, calls, sync
from clusterconsensus.calls import refusal_fields
from clusterconsensus.runtime.versions.replay import records, verifier
from clusterconsensus.runtime.versions.replay.fingerprint import fingerprint
from clusterconsensus.runtime.versions.replay.program import program_of
from clusterconsensus.storage.files import RealFiles


class Project:
    """A package of its own name, in which ``APP`` stands for that name."""

    def __init__(self, folder):
        self.name = f"app{uuid.uuid4().hex}"
        self.folder = folder / self.name

    def write(self, **modules):
        for name, text in ({"__init__": ""} | modules).items():
            path = self.folder / f"{name.replace('_in_', '/')}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text.replace("APP", self.name))

    def loaded(self):
        return {name.partition(".")[2] for name in sys.modules if name.startswith(self.name)}

    def unload(self):
        for name in [each for each in sys.modules if each.startswith(self.name)]:
            del sys.modules[name]

    def load(self, module):
        self.unload()
        importlib.invalidate_caches()
        return importlib.import_module(f"{self.name}.{module}")


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    found = Project(tmp_path)
    yield found
    found.unload()


MODEL = """
from clusterconsensus import Machine
{header}

class Shop(Machine, atomic_since=1):
    fees: int = 0

    def pay(self) -> int:
        {statement}
        self.fees += {expression}
        return self.fees
"""


def model(header="", statement="", expression="0"):
    return MODEL.format(header=header, statement=statement, expression=expression)


def identity(project):
    shop = project.load("model").Shop()
    return fingerprint(shop), program_of(shop)


@pytest.mark.parametrize(
    ("header", "statement", "expression"),
    [
        ("lazy from APP.fees import fee", "", "fee()"),
        ("lazy from . import fees", "", "fees.fee()"),
        ("lazy import APP.fees\nlazy import APP.other", "", "APP.fees.fee()"),
        ("lazy import APP.fees\nimport APP.other", "", "APP.fees.fee()"),
        ("lazy from .facade import fee", "", "fee()"),
        ("from . import facade", "", "facade.fee()"),
        ("import APP.fees", "", "APP.fees.fee()"),
        ("", "from .fees import fee", "fee()"),
        ("", "import APP.fees as fees", "fees.fee()"),
        ("", "from APP.plain.inner import fee", "fee()"),
    ],
)
def test_edit_behind_an_import_changes_the_program(project, header, statement, expression):
    found = []
    for rate, other in ((1, 1), (1, 2), (2, 2)):
        project.write(
            model=model(header, statement, expression),
            fees="from .rates import RATE\ndef fee(): return RATE",
            rates=f"RATE = {rate}",
            facade="lazy from .fees import fee",
            plain_in_inner="from ..fees import fee",
            other="",
            unused=f"X = {other}",
        )
        found.append(identity(project))
    assert found[0] == found[1]
    assert set(found[1]).isdisjoint(found[2])
    assert ("fees" in project.loaded()) == (header == "import APP.fees")


def test_standard_class_under_its_own_name_keeps_the_identity_of_earlier_releases(project):
    header = """
import attrs
from decimal import Decimal
@attrs.define
class Basket:
    items: list[int] = attrs.Factory(list)
"""
    project.write(model=model(header, "Basket()", "int(Decimal(1))"))
    shop = project.load("model").Shop()
    assert identity(project) == (fingerprint(shop, coverage=0), program_of(shop, coverage=0))


def test_late_import_of_a_library_keeps_the_identity_of_earlier_releases(project):
    project.write(model=model("lazy import pytest, absent", "import json", "pytest, absent, json"))
    shop = project.load("model").Shop()
    assert identity(project) == (fingerprint(shop, coverage=0), program_of(shop, coverage=0))


HEADER = """
import array, collections, dataclasses, datetime, decimal, http, ipaddress, operator, pathlib
import string, uuid
import pydantic

@dataclasses.dataclass(frozen=True)
class Fee:
    name: object
    cents: object

class Cents(int):
    def __repr__(self): return "cents"

class Tags(frozenset): ...
"""


@pytest.mark.parametrize(
    "constant",
    [
        "frozendict(tea=Fee('a', #))",
        "frozendict({key: # if key == 1500 else 0 for key in range(2000)})",
        "pathlib.Path('#')",
        "uuid.UUID(int=#)",
        "ipaddress.ip_address(#)",
        "pydantic.AnyUrl('http://a/#')",
        "datetime.datetime(2027, 1, #)",
        "{Fee('a', 'b'), Fee('b', 'a'), Fee('c', frozenset({Fee('d', #)}))}",
        "Cents(#)",
        "Tags({#})",
        "http.HTTPStatus(20#)",
        "array.array('i', [#])",
        "bytearray([#])",
        "collections.ChainMap({'a': #})",
        "collections.UserDict(a=#)",
        "decimal.Context(prec=#)",
        "operator.itemgetter(#)",
        "string.Template('#')",
        "lambda items: items[:#]",
        "[*range(1500), #]",
        "{key: # if key == 1500 else 0 for key in range(2000)}",
        "[None, int, float][#]",
        "{'tea': [None, str.upper, str.lower][#]}",
        "[None, uuid.uuid3, uuid.uuid5][#]",
        "type('Rules', (), {'convert': [None, int, float][#]})",
    ],
)
def test_edit_of_a_constant_of_any_type_changes_the_program(project, constant):
    found = []
    for digit in "112":
        project.write(model=model(f"{HEADER}\nFEE = {constant.replace('#', digit)}", "", "FEE"))
        found.append(identity(project))
    assert found[0] == found[1]
    assert set(found[1]).isdisjoint(found[2])


def test_time_of_the_start_and_a_set_that_contains_itself_keep_the_program(project):
    header = """
import datetime
STARTED = datetime.datetime.now().replace(microsecond={})
class Plugin: ...
ALL = {{Plugin(), Plugin()}}
for each in ALL: each.peers = ALL
"""
    found = set()
    for microsecond in (1, 2):
        project.write(model=model(header.format(microsecond), "", "STARTED, ALL"))
        found.add(identity(project))
    assert len(found) == 1


def member_of(state, directory):
    members = {"a": "127.0.0.1:0"}
    return sync.Participant(
        cluster="shop", member="a", members=members, state=state, directory=directory
    )


@pytest.mark.essential
def test_old_record_of_an_unchanged_class_is_accepted_and_then_covers_late_imports(
    project, tmp_path, monkeypatch
):
    def is_start_strict(rate):
        project.write(model=model("lazy from .fees import FEE", "", "FEE"), fees=f"FEE = {rate}")
        with member_of(project.load("model").Shop(), tmp_path / "data"):
            return strict.pop()

    async def apply_log(replay, *arguments):
        strict.append(replay._is_strict)
        await original(replay, *arguments)

    strict, original = [], verifier.Replay.apply_log
    monkeypatch.setattr(verifier.Replay, "apply_log", apply_log)
    is_start_strict(1)
    files, directory, shop = RealFiles(), str(tmp_path / "data"), project.load("model").Shop()
    old = msgspec.structs.replace(
        records.read(files, f"{directory}/{records.PROGRAM}", records.Program),
        fingerprint=fingerprint(shop, coverage=0),
        code=program_of(shop, coverage=0),
        coverage=0,
    )
    records.write(files, directory, records.PROGRAM, old, sync=False)
    assert [is_start_strict(rate) for rate in (1, 2, 2)] == [False, True, False]


REFUSALS = """
import threading
from clusterconsensus import Refusal
lazy from .offers import Offer

THREAD = threading.current_thread()

class SoldOut(Refusal):
    instead: Offer
"""
OFFERS = """
import dataclasses, threading

THREAD = threading.current_thread()

@dataclasses.dataclass
class Offer:
    item: str
"""


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize(
    "line",
    ["lazy from .errors import SoldOut", "lazy from .api import SoldOut", "from . import errors"],
)
def test_caller_runs_the_lazy_imports_of_a_refusal(project, line, is_batch):
    async def receive():
        names = f'{project.name}.errors:SoldOut\n{{"instead":[true,{{"item":"pear"}}]}}'
        error = calls.error(calls.Failure(code="apply", detail="", kind="SoldOut", refusal=names))
        assert "offers" not in project.loaded()
        if is_batch:
            return [1, error]
        raise error

    project.write(errors=REFUSALS, offers=OFFERS, api="lazy from .errors import SoldOut", web=line)
    project.load("web")
    with sync.LoopThread() as queue:
        try:
            _, error = queue.call(receive)
        except ApplyError as raised:
            error = raised
    errors, offers = (sys.modules[f"{project.name}.{name}"] for name in ("errors", "offers"))
    assert (type(error), error.instead) == (errors.SoldOut, offers.Offer("pear"))
    assert errors.THREAD is offers.THREAD is threading.current_thread()


def test_member_runs_no_lazy_import_for_the_annotation_of_a_refusal(project):
    project.write(errors=REFUSALS, offers=OFFERS)
    kind = project.load("errors").SoldOut
    error = kind()
    error.instead = (1,)
    refusal_fields.check_refusal(kind)
    assert "lost" in refusal_fields.encode_fields(error)
    assert "offers" not in project.loaded()


def test_worker_finds_jobs_that_its_module_imports_lazily(project, monkeypatch):
    from clusterconsensus.cli.commands import worker

    jobs = "from clusterconsensus.jobs import Jobs\njobs = Jobs.__new__(Jobs)\n"
    project.write(web="lazy from .work import jobs", work=jobs)
    monkeypatch.setattr(
        worker.Jobs, "internals", type("Internals", (), {"registrations": [1]}), raising=False
    )
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    assert worker._load(f"{project.name}.web:jobs") is sys.modules[f"{project.name}.work"].jobs
