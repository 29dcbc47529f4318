"""``replay`` compares two versions of an application on the calls that a real member has logged."""

import itertools
import runpy
import shlex
import threading
from pathlib import Path

import pytest

from clusterconsensus.cli import progress
from clusterconsensus.cli.main import main
from clusterconsensus.cli.replay import messages, process, scanner, states
from clusterconsensus.cli.replay.source import copy_source
from clusterconsensus.cli.replay.values import describe, first_difference
from clusterconsensus.storage.files import RealFiles
from tests.cli.replay_helpers import BASE, CALLS, EURO, PUT, SHOP, Project
from tests.harness.commands import process_output
from tests.support.documents import example
from tests.sync.helpers import until

MODEL = {"record": "import pydantic\nclass Order(pydantic.BaseModel):"}
FEE = {"place": PUT + "Order(fee=«5|6»)"}
USD = {"place": PUT + "Order(fee=5)", "currency": "«'EUR'|'USD'»"}
GIFT = {"field": "«|gift: bool = False»"}
NEW = "self.context.version >= 2"
OTHER_FEE = ["place('web1')", "orders['web1'].fee", "5", "6"]
OTHER_CURRENCY = ["place('web1')", "orders['web1'].currency", "'EUR'", "'USD'"]
CARELESS = {
    "constant": (FEE, OTHER_FEE),
    "no-version": (FEE | {"version": 1}, OTHER_FEE),
    "default": (USD, OTHER_CURRENCY),
    "default+field": (USD | GIFT, OTHER_CURRENCY),
    "getattr": (USD | {"place": "getattr(self, '_on_' + key[:3])(key)"}, OTHER_CURRENCY),
    "helper": ({"place": PUT + "Order(fee=pricing.fee())", "helper": "«5|6»"}, OTHER_FEE),
    "in-place": ({"postage": "«3|4»"}, ["ship('old1')", "orders['old1'].postage", "3", "4"]),
    "sweep": ({"swept": "«3|4»"}, ["sweep()", "orders['old3'].postage", "3", "4"]),
    "pydantic": (MODEL | USD | GIFT, OTHER_CURRENCY),
    "result": (
        {"shipped": "«None|{}[1]»"},
        ["ship('old1')", "the result", "returns None", "raises KeyError: 1"],
    ),
}
CORRECT = {
    "branch": USD | {"place": PUT + f"«Order(fee=5)|Order(fee=6) if {NEW} else {EURO}»"},
    "branch-helper": USD | {"place": PUT + f"new_order()«| if {NEW} else {EURO}»"},
    "add-field": GIFT,
    "refactor": {"place": PUT + "«Order(fee=5)|new_order()»", "version": 1},
    "log-line": {"place": "«|note(key); »" + PUT + EURO, "version": 1},
    "pod-name": {"place": "note(key); " + PUT + EURO, "version": 1, "pod": "os.getpid()"},
    "pydantic": MODEL | GIFT | {"shipped": "self.orders[key]"},
}
TOTAL = """
class Shop:
    total = 0
    def apply(self, change, context):
        self.total += %s
    def snapshot(self):
        return b"%s%%d" %% self.total
    def install(self, snapshot):
        self.total = int(snapshot.read())
"""
TIMED = """
from clusterconsensus import Machine, timer

class Shop(Machine):
    waiting: int = 0
    served: int = 0

    def join(self) -> None:
        self.waiting += 1

    def _has_queue(self, now: float) -> bool:
        return self.waiting > 0

    @timer(when=_has_queue)
    def serve(self) -> None:
        self.waiting -= 1
        self.served += «1|2»
"""
UNSAVABLE = """
from clusterconsensus import Machine

class Shop(Machine, version=«1|2»):
    name: str = ""
    «|added: int = 0»

    def spoil(self) -> None:
        self.name = range(1)
        «|self.added = 1»

    def repair(self) -> None:
        self.name = ""
"""
BUFFERED = """
from clusterconsensus import TransactionalState

class Shop(TransactionalState):
    total = committed = 0
    bookmark = None
    def open(self, directory): pass
    def close(self): pass
    def write_bookmark(self, bookmark): self.bookmark = bookmark
    def read_bookmark(self): return self.bookmark
    def commit(self): self.committed = self.total
    def apply(self, change, context): self.total += change«| ** 2»
    def snapshot(self): return b"%d" % self.committed
    def install(self, snapshot): self.total = int(snapshot.read())
"""
LEDGER = (Path(__file__).parents[2] / "examples/sqlite_ledger.py").read_text() + "\nShop = Ledger\n"


@pytest.fixture
def project(tmp_path, capsys, monkeypatch):
    return Project(tmp_path, capsys, monkeypatch)


def all_slow_but(names, quick):
    """Return cases of which one checks a main promise in the quick tests."""
    marks = {quick: pytest.mark.essential}
    return [pytest.param(name, marks=marks.get(name, pytest.mark.slow)) for name in names]


@pytest.mark.parametrize("name", all_slow_but(CARELESS, "constant"))
def test_careless_edit_is_named_by_call_and_value(project, name):
    parts, expected = CARELESS[name]
    project.edit(parts)
    project.log()
    assert project.difference() == expected


@pytest.mark.parametrize("name", all_slow_but(CORRECT, "refactor"))
def test_correct_edit_passes(project, name):
    project.edit(CORRECT[name])
    project.log()
    report = project.report(0)
    assert (report["calls"], report["unexercised"]) == (6, ["cancel"])
    assert report["new_version"] == (None if "version" in CORRECT[name] else 2)
    assert report["is_same_code"] == (name == "pod-name")


@pytest.mark.essential
def test_call_that_raises_another_exception_is_a_difference(project):
    project.write(TOTAL % ("«{}[1]|[][1]»", ""))
    project.log([1], snapshot_on_close=False)
    _, path, previous, current = project.difference()
    assert path == "the result"
    assert "KeyError" in previous
    assert "IndexError" in current


@pytest.mark.essential
def test_edit_that_removes_the_digest_is_unchecked(project):
    digest = "    def «state_digest|checksum»(self):\n        return b'%d' % self.total\n"
    project.write(TOTAL % ("change«| ** 2»", "") + digest)
    project.log([1, 2, 3], snapshot_on_close=False)
    assert project.report(3)["verdict"] == "unchecked"


@pytest.mark.essential
def test_new_branch_that_depends_on_the_order_of_a_set_is_a_difference(project):
    key = f"«key|''.join(set('abcdefghijkl')) if {NEW} else key»"
    project.edit({"place": f"self.orders[{key}] = {EURO}"})
    project.log([CALLS[1]], snapshot_on_close=False)
    status, output, _ = project.run()
    assert status == 1
    assert "not deterministic" in output


@pytest.mark.slow
def test_call_of_a_timer_is_replayed(project):
    project.write(TIMED)
    with project.member(snapshot_on_close=False) as member:
        member.submit(["join", [], {}])
        until(lambda: member.read(lambda shop: shop.served))
    assert project.difference() == ["serve()", "served", "1", "2"]


@pytest.mark.slow
def test_transactional_state_is_committed_before_it_is_compared(project):
    project.write(BUFFERED)
    project.log([1, 2, 3], snapshot_on_close=False)
    assert project.difference()[:2] == ["2", "snapshot()"]


@pytest.mark.slow
def test_wrong_previous_directory_gets_a_warning(project):
    project.edit(FEE)
    project.log(snapshot_on_close=False)
    status, output, _ = project.run("--previous", ".")
    assert status == 0
    assert "both sides have the same code" in output


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["import", "call"])
def test_class_that_needs_django_gets_a_remedy_that_works(project, monkeypatch, moment):
    project.edit({"version": 1})
    project.log(snapshot_on_close=False)
    models = "import django.contrib.contenttypes.models"
    if moment == "import":
        project.write(SHOP % (BASE | {"version": 1}) + models)
    else:
        project.edit({"version": 1, "place": f"{models}; {PUT}{EURO}"})
    status, _, errors = project.run()
    assert status == 2
    assert "calls django.setup() before it imports the class" in errors
    project.write("INSTALLED_APPS = ['django.contrib.contenttypes']", "site_settings")
    project.write("import django\ndjango.setup()\nfrom shop import Shop", "prepared")
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "site_settings")
    assert project.report(0, "--state", "prepared:Shop")["calls"] == 6


@pytest.mark.slow
@pytest.mark.needs("git")
def test_fixture_of_the_manual_is_small_survives_git_and_finds_a_careless_edit(project):
    first = example("changing/version-1")
    (project.path / "deployed").mkdir()
    (project.path / "deployed/shop.py").write_text(first)
    Path("shop.py").write_text(first.replace("Order(item)", "Order(item.title())"))
    exec(example("replay-fixture/record"), runpy.run_path("../deployed/shop.py"))
    assert sum(each.stat().st_size for each in Path("tests").rglob("*")) < 300_000
    Path(".gitignore").write_text("*.log\n")
    for command in ("init -q", "add .", "checkout-index --all --prefix=../checkout/"):
        process_output(["git", *command.split()])
    project.monkeypatch.chdir("../checkout")
    assert main(shlex.split(example("replay-fixture/command"))[1:]) == 1
    assert "orders[0].item, after place('tea')" in project.capsys.readouterr().out


@pytest.mark.slow
def test_directory_without_its_journal_is_unchecked_and_gets_the_remedy(project):
    project.edit(FEE)
    project.log()
    for journal in project.data.glob("*.log"):
        journal.unlink()
    status, output, _ = project.run()
    assert status == 3
    assert "has no file journal-*.log" in output
    assert ".gitignore" in output


@pytest.mark.slow
def test_replay_begins_at_a_later_snapshot_if_an_older_one_cannot_be_loaded(project):
    project.edit({"field": "«note: str = ''|»", "version": 1})
    with project.member(segment_bytes=1 << 16, keep_log_entries=1) as member:
        for _ in range(40):
            member.submit(["place", ["x" * 4_000], {}])
    noted = SHOP % (BASE | {"field": "note: str = 'old'", "version": 1})
    (project.path / "previous/shop.py").write_text(noted)
    with project.member(segment_bytes=1 << 16, keep_log_entries=1) as member:
        member.submit(["cancel", ["x" * 4_000], {}])
        member.snapshot()
        member.submit(CALLS[1])
        report = project.report(0)
    assert report["calls"] == 1
    assert "its value would be lost" in report["skipped"]


@pytest.mark.slow
def test_no_snapshot_is_advised_for_the_deleted_branch_of_the_version_in_force(project):
    project.edit({"version": "«1|2, oldest_version=2»"})
    project.log()
    report = project.report(1)
    assert "supports version 1" in report["difference"]["current"]
    assert not report["remedy"]


@pytest.mark.slow
def test_deleted_branch_is_a_difference_until_a_snapshot_has_the_next_version(project):
    project.edit({})
    project.log()
    project.edit({"version": "«2|3, oldest_version=2»"})
    with project.member(snapshot_on_close=False) as member:
        member.submit(CALLS[1])
    assert project.difference()[-1] == "has oldest_version=2, but the data is of version 1"
    assert "Take one on every member" in project.report(1)["remedy"]
    project.log([CALLS[1]])
    assert project.report(0)["calls"] == 8


@pytest.mark.slow
def test_careless_edit_of_a_method_that_only_an_older_version_has_run_is_found(project):
    project.edit({})
    project.log()
    project.edit({"version": "«2|3»", "swept": "«3|4»"})
    project.log([CALLS[1]])
    assert project.difference() == CARELESS["sweep"][1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "path"),
    [
        (GIFT | {"place": PUT + "Order(«|gift=True»)"}, "orders['web1'].gift"),
        ({"place": PUT + f"Order(«|fee=range(1) if {NEW} else 0»)"}, "the next snapshot"),
    ],
)
def test_harmful_value_that_a_later_call_deletes_is_found(project, parts, path):
    project.edit(parts)
    project.log([CALLS[1], ["cancel", ["web1"], {}], CALLS[0]], snapshot_on_close=False)
    assert project.difference()[:2] == ["place('web1')", path]


@pytest.mark.slow
def test_each_state_is_loaded_once_to_check_an_added_field(project, monkeypatch):
    requests = []
    send = process.Process.send

    def record(self, request):
        requests.append(type(request))
        send(self, request)

    monkeypatch.setattr(process.Process, "send", record)
    project.edit(GIFT)
    project.log(CALLS[:1])
    project.log([CALLS[1]] * 5 + [CALLS[2]] * 5, snapshot_on_close=False)
    assert project.report(0)["calls"] == 11
    assert requests.count(messages.CompareSaved) == 3


@pytest.mark.slow
def test_added_attribute_that_is_filled_while_no_snapshot_succeeds_is_found(project):
    project.write(UNSAVABLE)
    project.log([["spoil", [], {}], ["repair", [], {}]], snapshot_on_close=False)
    assert project.difference()[:2] == ["repair()", "added"]


@pytest.mark.slow
def test_first_call_is_found_among_skipped_ones_if_states_are_slow(project, monkeypatch):
    monkeypatch.setattr(states, "CHECK_SECONDS", 1e-9)
    project.edit(FEE | {"ship": "«ship|_ship»"})
    project.log([CALLS[0], CALLS[2]] + [CALLS[4]] * 29 + [CALLS[1]] + [CALLS[4]] * 40)
    assert project.difference() == OTHER_FEE


@pytest.mark.slow
def test_value_that_a_later_call_deletes_is_found_and_no_file_changes(project, monkeypatch):
    def files():
        return {each: each.read_bytes() for each in project.path.rglob("*") if each.is_file()}

    monkeypatch.setattr(progress, "LINE_SECONDS", 0)
    project.edit(FEE)
    project.log([["place", ["\x1b"], {}], ["cancel", ["\x1b"], {}]])
    before = files()
    status, output, errors = project.run()
    assert status == 1
    assert r"DIFFERENT: orders['\x1b'].fee, after place('\x1b')" in output
    assert "comparing: 1 of 2 calls" in errors
    assert files() == before


@pytest.mark.slow
def test_first_call_is_found_if_states_are_too_slow_to_compare_after_each(project, monkeypatch):
    monkeypatch.setattr(states, "CHECK_SECONDS", 1e-9)
    monkeypatch.setattr(scanner, "MAX_CALLS", 7)
    project.edit(FEE | {"shipped": "«None|1 / 0»"})
    project.log([CALLS[0]] * 103 + CALLS + [CALLS[0]] * 211)
    report = project.report(1)
    assert report["calls"] == 105
    assert report["difference"]["path"] == "orders['web1'].fee"
    assert report["comparisons"] < 20


@pytest.mark.slow
def test_calls_that_newly_raise_are_listed(project):
    project.edit({"place": f"«|assert not {NEW}, 'closed'; »" + PUT + EURO})
    project.log(CALLS * 11)
    status, output, _ = project.run()
    assert status == 5
    assert "place('web2') raises AssertionError: closed" in output
    assert "and 2 more" in output


@pytest.mark.slow
def test_backup_is_replayed_and_one_without_calls_is_no_success(project):
    project.edit(FEE)
    backup = project.path / "backup"
    with project.member() as member:
        member.submit(CALLS[0])
        member.snapshot()
        for call in CALLS[1:3] * 2:
            member.submit(call)
        assert main(["snapshot", "save", str(project.data), str(backup)]) == 0
    assert project.difference(source=backup) == OTHER_FEE
    assert main(["snapshot", "save", str(project.data), f"{backup}2"]) == 0
    assert project.report(3, source=f"{backup}2")["verdict"] == "unchecked"
    backup.write_bytes(backup.read_bytes()[:-20])
    assert project.run(source=backup)[0] == 2


class FilesThatLoseASegment(RealFiles):
    """Fails one read of the journal, as if a member had just removed the segment."""

    reads_left = 0

    def read(self, path, offset=0, size=None):
        if Path(path).name.startswith("journal-"):
            self.reads_left -= 1
            if self.reads_left == -1:
                raise FileNotFoundError(path)
        return super().read(path, offset, size)


@pytest.mark.slow
def test_copy_has_all_calls_whichever_read_of_a_running_members_journal_fails(project, tmp_path):
    project.edit({"version": 1})
    files = FilesThatLoseASegment()
    with project.member() as member:
        member.submit_all(CALLS)
        for successful_reads in itertools.count():
            files.reads_left = successful_reads
            source = copy_source(files, str(project.data), str(tmp_path / "copy"))
            assert source.calls == len(CALLS)
            if files.reads_left >= 0:
                break
    assert successful_reads > 0


@pytest.mark.slow
def test_member_may_write_and_compact_during_the_replay(project):
    def write():
        for _ in range(20):
            member.submit(["place", ["x" * 4_000], {}])
        member.snapshot()

    def keep_writing():
        while not done.wait(0.2):
            write()

    project.edit({"version": 1})
    done = threading.Event()
    with project.member(segment_bytes=1 << 16, keep_log_entries=1) as member:
        for _ in range(6):
            write()
        writer = threading.Thread(target=keep_writing)
        writer.start()
        try:
            report = project.report(0)
        finally:
            done.set()
            writer.join()
    assert report["snapshot_seq"] > 0
    assert report["calls"] >= 20


@pytest.mark.slow
def test_removed_method_is_a_difference_until_a_snapshot_covers_its_calls(project):
    project.edit({"ship": "«ship|send»", "version": 1})
    with project.member() as member:
        member.submit_all(CALLS)
        assert project.difference()[0] == "ship('old1')"
        member.snapshot()
        member.submit(CALLS[1])
        report = project.report(0)
    assert report["calls"] == 5
    assert "ship" in report["skipped"]


@pytest.mark.slow
def test_removed_field_passes_although_the_last_call_of_a_rare_method_has_used_it(project):
    rare = "\n    def put(self, order: Order) -> None:\n        self.orders['put'] = order"
    project.edit({"field": "«note: str = ''|»", "place": PUT + EURO + rare})
    with project.member() as member:
        member.submit_all([["put", [{"note": "gift"}], {}], ["cancel", ["put"], {}]])
        member.snapshot()
        assert project.difference()[0].startswith("put(")
        member.submit(CALLS[1])
        report = project.report(0)
    assert "its value would be lost" in report["skipped"]
    assert "put" in report["unexercised"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "repeated"),
    [
        ("CREATE INDEX memos ON entries (memo)", []),
        ("CREATE UNIQUE INDEX memos ON entries (memo)", [False] * 20 + [True]),
        ("UPDATE entries SET memo = json(memo)", [True]),
    ],
)
def test_migration_that_the_data_refuses_is_reported(project, statement, repeated):
    edited = LEDGER.replace("MIGRATIONS = {", f"MIGRATIONS = {{«|3: [{statement!r}],»")
    project.write(edited + "«|Shop = StrictLedger»")
    project.log([["deposit", "ann", 5, "rent"]] * 25)
    report = project.report(5 if repeated else 0)
    assert [each["is_repeated"] for each in report["newly_raising"]] == repeated
    assert ("migration 3 failed" in str(report)) == bool(repeated)


@pytest.mark.slow
def test_renamed_field_is_reported_although_every_call_replays(project):
    project.edit({"field": "«note|memo»: str = ''", "place": PUT + "Order(«note|memo»='gift')"})
    project.log()
    assert "its value would be lost" in project.difference()[-1]


@pytest.mark.slow
def test_new_initial_value_of_an_attribute_that_a_snapshot_has_saved_passes(project):
    project.edit({})
    project.log()
    project.write(SHOP % BASE + "    limit: int = «100|500»\n")
    with project.member() as member:
        member.submit(CALLS[1])
        member.snapshot()
        member.submit(CALLS[1])
        assert project.report(0)["calls"] == 8


@pytest.mark.slow
def test_state_on_disk_is_compared_by_its_digest(project):
    project.write(LEDGER.replace("memo, context.time", "memo«|.lower()», context.time"))
    project.log([["deposit", "ann", 5, memo] for memo in ("rent", "Tea", "Jam")])
    assert project.difference()[:2] == ["['deposit', 'ann', 5, 'Tea']", "state_digest()"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("added", "prefix", "status", "text"),
    [
        ("change«| ** 2»", "", 1, "DIFFERENT: snapshot(), after 2"),
        ("change", "«|+»", 3, "the states could not be compared"),
        ("«change|exit('bye')»", "", 2, "current code ended with status 1: bye"),
    ],
)
def test_state_without_a_digest_does_not_pass_unseen(project, added, prefix, status, text):
    project.write(TOTAL % (added, prefix))
    project.log([1, 2, 3])
    found, output, errors = project.run()
    assert found == status
    assert text in output + errors


def test_missing_directory_of_code_is_refused(tmp_path, capsys):
    options = ["--state", "shop:Shop", "--previous", str(tmp_path / "absent")]
    assert main(["replay", str(tmp_path), *options]) == 2
    assert "--previous must be the directory" in capsys.readouterr().err


@pytest.mark.slow
def test_previous_code_must_come_from_its_directory(project, monkeypatch):
    project.edit(FEE)
    project.log()
    (project.path / "previous/shop.py").rename(project.path / "previous/old.py")
    monkeypatch.setenv("PYTHONPATH", str(project.path / "current"), prepend=":")
    status, _, errors = project.run()
    assert status == 2
    assert "--previous must be the directory that contains shop" in errors
    assert project.report(1, "--previous-state", "old:Shop", "--current", ".")["calls"] == 2


@pytest.mark.slow
def test_each_version_imports_its_own_src_and_editable_folders(project, monkeypatch):
    project.edit(CARELESS["helper"][0])
    project.log()
    project.move("shop", "src")
    project.move("pricing", "libs")
    monkeypatch.setenv("PYTHONPATH", str(project.path / "current/libs"), prepend=":")
    assert project.difference() == OTHER_FEE


@pytest.mark.slow
def test_previous_code_must_not_import_an_edited_module(project, monkeypatch):
    project.edit({"place": "import late; " + PUT + "Order(fee=late.FEE)"})
    project.write("FEE = «5|6»", "late")
    project.log()
    (project.path / "previous/late.py").unlink()  # as if the checkout lacked it
    monkeypatch.setenv("PYTHONPATH", str(project.path / "current"), prepend=":")
    status, _, errors = project.run()
    assert status == 2
    assert "current/late.py" in errors


@pytest.mark.slow
@pytest.mark.parametrize("version", [2, 3])
def test_rule_of_an_earlier_deploy_does_not_count_as_newly_raising(project, version):
    project.edit({})
    project.log()
    place = f"assert not {NEW}; " + PUT + EURO
    project.edit({"place": place, "version": f"«2|{version}»"})
    assert project.report(0)["new_version"] == (3 if version == 3 else None)


@pytest.mark.slow
def test_new_version_may_forbid_the_repetition_of_a_call(project):
    project.edit({"place": f"«|assert not ({NEW} and key in self.orders); »" + PUT + EURO})
    project.log([CALLS[1]])
    assert project.report(0)["new_version"] == 2


@pytest.mark.slow
@pytest.mark.parametrize("fee", [5, 6])
def test_typed_dict_with_an_added_key_is_compared(project, fee):
    record = "from typing import TypedDict\nclass Order(TypedDict, total=False):"
    project.edit(GIFT | {"record": record, "place": PUT + f"Order(fee=«5|{fee}»)"})
    project.log(CALLS[:2])
    if fee == 5:
        assert project.report(0)["calls"] == 2
    else:
        assert project.difference() == ["place('web1')", "orders['web1']['fee']", "5", "6"]


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ({"a": 1, "b": 2.0}, {"b": 2, "a": 1}, None),
        ([1], [1, 2], ("x[1]", "missing", "2")),
        ({"a": {3}}, {"a": set()}, ("x['a']{3}", "3", "missing")),
        ([], (), ("x", "list(...)", "tuple(...)")),
    ],
)
def test_first_difference_has_the_path_of_the_value(one, other, expected):
    assert first_difference("x", describe(one), describe(other)) == expected
