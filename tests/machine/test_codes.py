"""An edit must not give a stored enum value, position, tag or key another meaning."""

import asyncio
import contextlib

import msgspec
import pytest

from clusterconsensus import InvalidChangeError, ReplayError
from clusterconsensus.feature_levels import CODES_LEVEL
from clusterconsensus.machine.base import REJECTED
from clusterconsensus.machine.methods.guard import Guard, objection
from clusterconsensus.machine.snapshots.metadata import METADATA_KEY
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.storage.files import RealFiles
from tests.machine.coded import editions, loaded
from tests.machine.defaults import CODEC, sent
from tests.machine.deploys import LOG_ONLY, content, form_cluster, reopen
from tests.machine.helpers import NOW
from tests.participant.helpers import STEADY, cluster, run
from tests.support.patience import until

INSERTED = "T = Enum('Plan', 'FREE <¦STARTER> PRO')"
SWAPPED = "class T(NamedTuple):\n <payer¦payee>: str\n <payee¦payer>: str"
RENAMED = "E = Enum('<Plan¦Tier>', 'FREE <¦STARTER> PRO')\n"
TAGGED = "class A(msgspec.Struct, tag={}): pass\nclass {}(msgspec.Struct, tag={}): pass\n"
MOVED = [
    INSERTED,
    "T = IntEnum('Plan', 'FREE <OLD¦> PRO')",
    "T = Flag('Scope', '<¦ADMIN> READ WRITE')",
    "T = IntFlag('Scope', {'READ': 1, 'WRITE': <2¦4>})",
    "T = StrEnum('Side', {'BUY': '<b¦s>', 'SELL': '<s¦b>'})",
    "T = Enum('<Plan¦Tier>', 'FREE <¦STARTER> PRO <OLD¦>')",
    "T = Enum('Plan', 'FREE <¦STARTER> PRO', module='<a¦b>')",
    "T = pydantic.RootModel[Literal[Enum('Plan', 'FREE <¦STARTER> PRO').PRO]]",
    RENAMED + "class T(msgspec.Struct):\n plan: list[E]\n <old¦new>: E | None = None",
    RENAMED + "class T(NamedTuple):\n <plan¦tier>: E",
    RENAMED + "class T(msgspec.Struct):\n plan: <tuple[E]¦NamedTuple('One', [('tier', E)])>",
    RENAMED + "T = tuple[E, dataclasses.make_dataclass('Row', [('<old¦new>', E)])]",
    RENAMED + "T = <msgspec.defstruct('Row', [('plan', E)])¦dict[str, E]>",
    RENAMED + "V = typing.TypeVar('V')\n"
    "class Row(msgspec.Struct<¦, typing.Generic[V]>):\n plan: <E¦V>\nT = Row<¦[E]>",
    SWAPPED,
    "T = NamedTuple('<Line¦Row>', [('cents', int), <¦('tax', int),> ('rebate', int)])",
    "T = collections.namedtuple('Line', 'cents <tax¦> rebate')",
    TAGGED.format("<1¦2>", "B", "<2¦1>") + "T = A | B",
    TAGGED.format(1, "B", "<2¦3>") + "class N(msgspec.Struct, tag=2): pass\nT = A | B <¦| N>",
    "class T(msgspec.Struct, rename={'to': '<a¦b>', 'by': '<b¦a>'}):\n to: str\n by: str",
]
HARMLESS = [
    "T = Enum('Plan', 'FREE <PRO¦PLUS> TEAM <¦MAX>')",
    "T = Enum('<Size¦Tier>', 'SMALL LARGE <HUGE¦>')",
    "T = Enum('Zone', {'EAST': 1, <¦'NORTH': 9,> 'WEST': 2, 'DEFAULT': <1¦2>})",
    "T = Enum('Zone', {<¦'ORIENT': 1,> 'EAST': 1})",
    "T = StrEnum('Unit', '<MINUTE BYTE¦BYTE CALL MINUTE>')",
    "T = Flag('Scope', {'READ': 1, 'WRITE': 2, <¦'ERASE': 4,> 'ALL': <3¦7>})",
    "class T(Enum):\n A = '<a¦A>'\n _missing_ = classmethod(lambda cls, value: cls.A)",
    "class T(Enum):\n <OLD = 1¦>\n OTHER = 2\n _missing_ = classmethod(lambda cls, _: cls.OTHER)",
    "T = tuple[Enum('Status', 'OPEN DONE', module='a'), <int¦Enum('Status', 'NEW OPEN DONE')>]",
    "class T(NamedTuple):\n cents: int\n <discount¦rebate>: int\n <¦tax: int = 0>",
    "class T(collections.namedtuple('Point', 'x y')):\n y: int",
    "class T(collections.namedtuple('Point', 'x y')):\n <¦x: int>\n y: int",
    "class T(collections.namedtuple('Point', 'x y z')):\n z: int\n <¦x: int>",
    RENAMED + "class T(msgspec.Struct):\n <plan¦tier>: E | None = None",
    "Line = dataclasses.make_dataclass('Line', [('x', int), ('y', int)])\n"
    "T = tuple[Line, <int¦NamedTuple('Line', [('y', int), ('x', int)])>]",
    TAGGED.format(1, "<B¦C>", 2) + "T = A | <B¦C>",
    TAGGED.format("<True¦'A2'>", "<B¦Old>", "<'B'¦'A'>") + "T = A | <B¦Old>",
]


@pytest.mark.essential
@pytest.mark.parametrize("types", MOVED)
def test_snapshot_is_refused_if_a_code_has_moved(types):
    old, new = editions(types, parameter="Any")
    with pytest.raises(TypeError, match=r"Shop\.value .* would be read as"):
        loaded(new, old.Shop().snapshot())


@pytest.mark.parametrize("types", HARMLESS)
def test_edit_that_moves_no_code_is_accepted(types):
    old, new = editions(types)
    assert loaded(new, old.Shop().snapshot()).value is None


@pytest.mark.parametrize(
    ("types", "plain"),
    [
        ("class T(collections.namedtuple('Point', 'x y')):\n <¦x: int>\n y: int", [1, 2]),
        (RENAMED + "class T(msgspec.Struct):\n <plan¦tier>: E | None = None", {}),
    ],
)
def test_calls_and_values_survive_an_edit_that_moves_no_code(types, plain):
    old, new = editions(types)
    assert not objection(new.Shop(), CODEC, *sent(old.Shop(), ["take", [plain], {}]))
    shop = old.Shop()
    shop.apply(["take", [plain], {}], NOW)
    assert loaded(new, shop.snapshot()).value == msgspec.convert(plain, new.T)


def test_enum_of_a_parameter_is_replaced_by_a_similar_one_in_two_deploys():
    old, new = editions(RENAMED + "T = E", annotation="Any")
    between, _ = editions("T = None", annotation="Any")
    snapshot = old.Shop().snapshot()
    with pytest.raises(TypeError, match="If Tier is not Plan renamed, remove Plan in one deploy"):
        loaded(new, snapshot)
    assert loaded(new, loaded(between, snapshot).snapshot()).value is None


@pytest.mark.parametrize("annotation", ["dict[T, int]", "list[Box]", "Model", "set[tuple[int, T]]"])
def test_enum_is_found_wherever_it_is_annotated(annotation):
    for attribute, parameter in ((f"{annotation} | None", "Any"), ("Any", annotation)):
        old, new = editions(INSERTED, attribute, parameter)
        with pytest.raises(TypeError, match=r"Plan\.PRO would be read as STARTER"):
            loaded(new, old.Shop().snapshot())


def test_enum_without_an_annotation_is_checked():
    modules = editions("T = Plan = Enum('Plan', 'FREE <¦STARTER> PRO')", "Any", "Any")
    old = next(modules)
    shop = old.Shop()
    shop.value = {"acme": old.Plan.PRO}
    snapshot = shop.snapshot()
    assert loaded(old, snapshot).value == shop.value
    with pytest.raises(TypeError, match=r"Plan\.PRO would be read as STARTER"):
        loaded(next(modules), snapshot)


@pytest.mark.parametrize(("types", "plain"), [(INSERTED, 2), (SWAPPED, ["ada", "bob"])])
def test_logged_call_is_refused_if_a_code_has_moved(types, plain):
    old, new = editions(types)
    call = sent(old.Shop(), ["take", [plain], {}])
    assert not objection(old.Shop(), CODEC, *call)
    for _ in range(2):  # a refusal is not remembered as a pass
        assert "would be read as" in objection(new.Shop(), CODEC, *call)


def logs_codes_after(kind, call, **context):
    """Return whether a member logs the codes of ``take`` after it has applied a call."""
    guard = Guard(kind(), bool)
    data, signatures = call
    context = msgspec.structs.replace(NOW, **{"level": CODES_LEVEL, "version": 1} | context)
    with contextlib.suppress(InvalidChangeError):
        guard.apply(CODEC.decode_change(data), context, signatures, verify=True)
    return "take%" in dict(guard.signatures["take"])


@pytest.mark.essential
def test_codes_are_logged_until_the_log_and_all_later_snapshots_have_them():
    old, new = editions("T = Enum('Plan', 'FREE PRO <¦MAX>')")

    class Second(new.Shop, version=2):
        pass

    class Custom(new.Shop, atomic_since=None):
        def snapshot(self):
            return b""

    call = sent(new.Shop(), ["take", [1], {}])
    rejection = CODEC.encode_change([REJECTED, ["why"], {}]), call[1]
    assert not logs_codes_after(new.Shop, call)
    assert not logs_codes_after(Second, call, version=2)
    assert logs_codes_after(Second, call)
    assert logs_codes_after(Custom, call)
    assert logs_codes_after(new.Shop, call, level=CODES_LEVEL - 1)
    assert logs_codes_after(new.Shop, rejection)
    assert logs_codes_after(new.Shop, sent(old.Shop(), ["take", [1], {}]))


@pytest.mark.slow
def test_log_has_the_members_of_an_enum_only_once(tmp_path):
    app, _ = editions(INSERTED.replace("PRO", "PRO NEVER_PASSED"))

    def count():
        return sum(path.read_bytes().count(b"NEVER_PASSED") for path in tmp_path.glob("a/*.log"))

    async def main():
        async with cluster(tmp_path, settings=LOG_ONLY) as members:
            await form_cluster(members, app)
            before = count()  # in the initial state
            for name in "abcabc":
                await members[name].read(vars)
                await members[name].call(app.Shop.take, app.T.PRO)
            await members["a"].read(vars)
            assert count() == before + 1

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_new_member_with_moved_codes_applies_no_later_call(tmp_path, caplog, has_snapshot):
    old, new = editions(INSERTED)

    async def main():
        async with cluster(tmp_path, "a", state=old.Shop(), settings=LOG_ONLY) as members:
            await members["a"].call(old.Shop.take, old.T.FREE)
            if has_snapshot:
                await members["a"].snapshot()
            await members["a"].call(old.Shop.take, old.T.PRO)
            shop = new.Shop()
            await members.start("b", state=shop)
            adding = asyncio.create_task(members["a"].add_participant(members.member("b")))
            await until(lambda: "would be read as" in caplog.text)
            adding.cancel()
            assert shop.value is None

    run(main())


def test_values_get_other_names_in_two_deploys():
    wrong, between = editions("T = Enum('Plan', 'FREE <STARTER PRO¦WAS_2 WAS_3>')")
    right, _ = editions("T = Enum('Plan', 'FREE PRO STARTER')")
    shop = wrong.Shop()
    shop.value = wrong.T.STARTER
    with pytest.raises(TypeError, match="would be read as"):
        loaded(right, shop.snapshot())
    assert loaded(right, loaded(between, shop.snapshot()).snapshot()).value is right.T.PRO


@pytest.mark.parametrize("base", ["NamedTuple", "collections.namedtuple('T', '{}')"])
def test_named_tuples_in_data_without_tables_are_checked(base):
    old, new = editions(SWAPPED.replace("NamedTuple", base.format("<payer payee¦payee payer>")))
    snapshot = msgspec.msgpack.decode(old.Shop().snapshot())
    snapshot[METADATA_KEY] = {"value": snapshot[METADATA_KEY]["value"] | {"codes": []}}
    with pytest.raises(TypeError, match=r"T\.payer would be read as payee"):
        loaded(new, msgspec.msgpack.encode(snapshot))
    data, signatures = sent(old.Shop(), ["take", [["ada", "bob"]], {}])
    items = msgspec.msgpack.decode(signatures)
    del items["take%"]
    assert "would be read as" in objection(new.Shop(), CODEC, data, msgspec.msgpack.encode(items))


def test_array_like_struct_keeps_its_values_after_a_reordering():
    old, new = editions(SWAPPED.replace("NamedTuple", "msgspec.Struct, array_like=True"))
    shop = old.Shop()
    shop.value = old.T(payer="ada", payee="bob")
    assert loaded(new, shop.snapshot()).value == new.T(payer="ada", payee="bob")


def test_pydantic_aliases_do_not_decide_what_is_loaded():
    fields = (
        " payer: str = pydantic.Field(alias='<a¦b>')\n payee: str = pydantic.Field(alias='<b¦a>')"
    )
    old, new = editions(f"class T(pydantic.BaseModel, serialize_by_alias=True):\n{fields}")
    shop = old.Shop()
    shop.value = old.T(a="ada", b="bob")
    assert loaded(new, shop.snapshot()).value.payer == "ada"


@pytest.mark.slow
@pytest.mark.parametrize("settings", [STEADY, LOG_ONLY], ids=["snapshot", "log"])
def test_start_is_refused_and_the_previous_class_still_has_its_data(tmp_path, settings):
    old, new = editions(INSERTED)

    async def main():
        async with cluster(tmp_path, "a", state=old.Shop(), settings=settings) as members:
            await members["a"].call(old.Shop.take, old.T.PRO)
        before = content(tmp_path)
        with pytest.raises(ReplayError, match=r"Plan\.PRO would be read as STARTER. Give each"):
            await reopen(tmp_path, new.Shop(), vars)
        assert content(tmp_path).keys() == before.keys()
        assert await reopen(tmp_path, old.Shop(), lambda shop: shop.value.name) == "PRO"

    run(main())


@pytest.mark.slow
def test_directory_without_tables_gets_them_at_the_next_start(tmp_path, caplog):
    old, new = editions(INSERTED)
    files, directory = RealFiles(), str(tmp_path / "a")

    def forget_tables():
        program = records.read(files, f"{directory}/{records.PROGRAM}", records.Program)
        program = msgspec.structs.replace(program, codes=None)
        records.write(files, directory, records.PROGRAM, program, sync=False)

    async def main():
        async with cluster(tmp_path, "a", state=old.Shop(), settings=LOG_ONLY):
            pass
        forget_tables()
        await reopen(tmp_path, old.Shop(), vars, LOG_ONLY)
        with pytest.raises(ReplayError, match=r"cannot start in .* would be read as"):
            await reopen(tmp_path, new.Shop(), vars, LOG_ONLY)
        assert "did not record" not in caplog.text
        forget_tables()
        with pytest.raises(ReplayError, match="initial state"):  # which still has its tables
            await reopen(tmp_path, new.Shop(), vars, LOG_ONLY)
        assert "If members of Plan have other values now" in caplog.text

    run(main())
