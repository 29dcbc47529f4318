"""Compares random edits, rollbacks and calls of mixed versions with a model.

The model knows each row's values by the *identity* of a field, which no edit changes. It demands:

* A class that can read a field shows the model's value, whichever class has rewritten the row.
* A row that is older than a field has the default that was logged first.
* A careful edit starts if the class before it could read everything, and its calls succeed.
* A refused call changes no value.
"""

import copy
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random

from clusterconsensus.errors import ReplayError
from clusterconsensus.machine.cells.values.forms import UnreadableError
from tests.machine.cells.kit import Members, check_invariants, copy_of, module_of

HEADS = {
    "dataclass": "@dataclass(kw_only=True)\nclass {}:",
    "frozen": "@dataclass(kw_only=True, frozen=True, slots=True)\nclass {}:",
    "Struct": "class {}(Struct, kw_only=True):",
    "model": "class {}(BaseModel):",
    "attrs": "@attrs.define(kw_only=True)\nclass {}:",
}
ROW_COUNT = 5
LONG = "long " * 300

SOURCE = """
class Color(Enum):
{members}

{head}
    key: int
    color: Color
    text: str
{fields}

class App(Machine, version={version}, retired={retired}):
    rows: {container}[int, {name}] = {{}}
    twins: list[{name}] = []
    by_color: Table[tuple[Color, int], None] = {{}}
{index}

    def put(self, key: int, color: int, text: str, values: dict[str, int]) -> None:
        self.rows[key] = {name}(key=key, color=Color(color), text=text, **values)
        self.twins = [each for each in self.twins if each.key != key] + [self.rows[key]]
        self.by_color[Color(color), key] = None

    def rebuild(self, key: int) -> None:
        old = self.rows[key]
        values = {{name: getattr(old, name) for name in {names}}}
        self.put(key, old.color.value, old.text, values)

    def look(self, key: int) -> None:
        try:
            self.rows[key].text, self.twins, list(self.by_color)
        except TypeError:
            pass

    @query
    def show(self, key):
        row = self.rows[key]
        return row.color.value, row.text, {{name: getattr(row, name) for name in {names}}}
"""


@dataclass
class Version:
    """The source of one version of the class."""

    number: int = 1
    name: str = "Row"
    kind: str = "dataclass"
    fields: dict = field(default_factory=lambda: {"f0": 0})
    """The default of each field, or None. A name is never used again, so it is the identity."""
    retired: frozenset = frozenset()
    colors: dict = field(default_factory=lambda: {"RED": 1, "BLUE": 2})
    container: str = "Table"
    has_index: bool = False
    is_careful: bool = True

    def load(self):
        lines = [
            f"    {name}: int" + ("" if default is None else f" = {default}")
            for name, default in self.fields.items()
        ]
        has_index = self.has_index and self.container == "Table"
        key = f"lambda row: (row.color, {', '.join(f'row.{each}' for each in self.fields)})"
        source = SOURCE.format(
            members="\n".join(f"    {name} = {value}" for name, value in self.colors.items()),
            head=HEADS[self.kind].format(self.name),
            fields="\n".join(lines),
            version=self.number,
            retired=[f"{self.name}.{each}" for each in sorted(self.retired)],
            container=self.container,
            name=self.name,
            names=list(self.fields),
            index=f"    in_order = Index(rows, {key})" if has_index else "",
        )
        return module_of(source).App


def edited(old, rng, unused):
    """Return a version with one or two edits. ``unused`` is a new number."""
    new = copy.deepcopy(old)
    new.number, new.is_careful = unused, True
    for step in range(rng.choice((1, 1, 2))):
        fresh = f"f{unused}_{step}"
        some = rng.choice(list(new.fields)) if new.fields else None
        match rng.randrange(14):
            case 0 | 1 | 2:
                new.fields[fresh] = rng.randrange(3)
            case 3 if some in old.fields:
                del new.fields[some]
                new.retired |= {some}
            case 4 if some and new.fields[some] is not None:
                new.fields[some] = rng.randrange(3)
            case 5:
                new.fields = dict(reversed(new.fields.items()))
            case 6:
                new.name = f"Row{unused}"
            case 7:
                new.kind = rng.choice(list(HEADS))
            case 8:
                new.colors[fresh.upper()] = 10 * unused + step
            case 9:
                new.container = rng.choice(("dict", "Table"))
                new.has_index = rng.random() < 0.7
            case 10 if some:  # removed, or renamed, without ``retired``
                default = new.fields.pop(some)
                new.fields |= rng.choice(({}, {fresh: default}))
                new.is_careful = False
            case 11:
                new.fields[fresh] = None
                new.is_careful = False
            case 12 if len(new.colors) > 1:
                new.colors.popitem()
                new.is_careful = False
            case 13:
                new.colors = dict(zip(new.colors, reversed(new.colors.values()), strict=True))
                new.is_careful = False
    return new


class Trial:
    def __init__(self, seed):
        self.rng = Random(seed)
        first = Version()
        self.members = Members(first.load(), 1)
        self.versions = {self.members.master: first}
        self.history = [first]
        self.rows = {}
        """By key, the color's name, the text, and the known values by field."""
        self.first_defaults = {}
        """By field, the default that was logged first, and the keys of the rows older than it."""
        self.counts = dict.fromkeys(("started", "refused starts", "refused calls", "erased"), 0)

    def step(self):
        rng, members = self.rng, self.members
        choice = rng.randrange(10)
        if choice < 2:
            self._deploy(edited(self.versions[members.master], rng, len(self.history) + 1))
        elif choice == 2:
            self._deploy(rng.choice(self.history[-3:]), is_rollback=True)
        elif choice == 3:
            members.master = rng.choice(members.all)
        elif choice == 4 and all(self._retire_alike(each) for each in members.all):
            self._erase()
        else:
            self._call()
        self._compare()

    def try_a_field(self):
        """Add a field, edit its default, and remove it, before any call has rewritten the rows.

        Single edits hardly ever get there, since most calls rewrite all rows.
        """
        for default in (self.rng.randrange(2), self.rng.randrange(2), None):
            version = copy.deepcopy(self.versions[self.members.master])
            version.number, version.is_careful = len(self.history) + 1, default is not None
            version.fields["tried"] = default
            if default is None:
                del version.fields["tried"]
            self._deploy(version)
            self.members.master = self.members.all[-1]
            self._attempt("look", -1)
        self._call()
        self._compare()

    def _retire_alike(self, engine):
        return self.versions[engine].retired >= self.versions[self.members.master].retired

    def _reads_all(self):
        """Return whether the master's class can rewrite all rows. It then becomes the latest."""
        is_read = self._attempt("look", -1)
        for key in self.rows:
            is_read &= self._attempt("look", key)
            assert self.members.last.writes == b"", "a call that only reads has written"
        return is_read

    def _deploy(self, version, *, is_rollback=False):
        members = self.members
        must_start = not is_rollback and version.is_careful and self._reads_all()
        must_start = must_start and not members.master.gap
        try:
            engine = members.start(version.load())
        except ReplayError as error:
            if must_start:
                raise AssertionError("a careful edit was refused") from error
            self.counts["refused starts"] += 1
            return
        self.counts["started"] += 1
        self.versions[engine] = version
        self.history += [] if is_rollback else [version]
        del members.all[:-3]
        if members.master not in members.all or must_start:
            members.master = engine
        assert not must_start or self._reads_all()

    def _attempt(self, name, key, *arguments):
        """Run a call on the master, and return False if its class refuses that."""
        members = self.members
        version = self.versions[members.master]
        had_rows = members.master.replica.has_rows("rows")
        try:
            members.call(name, key, *arguments)
            is_done = True
        except KeyError:
            is_done = True
        except UnreadableError:
            self.counts["refused calls"] += 1
            is_done = False
        if members.master.replica.has_rows("rows") != had_rows:  # that has rewritten all rows
            self._forget_retired(self.rows)
        if not members.master.replica.binding.conflict:  # it has logged its defaults
            for each, default in version.fields.items():
                if default is not None and each not in self.first_defaults:
                    self.first_defaults[each] = default
                    for _, _, values in self.rows.values():
                        values.setdefault(each, default)
        return is_done

    def _forget_retired(self, keys):
        for key in keys:
            for each in self.versions[self.members.master].retired:
                self.rows[key][2].pop(each, None)

    def _call(self):
        rng = self.rng
        version = self.versions[self.members.master]
        key = rng.randrange(ROW_COUNT)
        if key in self.rows and rng.random() < 0.6:
            is_done = self._attempt("rebuild", key)
        else:
            values = {
                each: rng.choice((default or 0, 7)) for each, default in version.fields.items()
            }
            color, text = rng.choice(list(version.colors)), rng.choice(("short", LONG))
            if is_done := self._attempt("put", key, version.colors[color], text, values):
                self.rows[key] = color, text, values
        if is_done or version.container == "dict":
            self._forget_retired(self.rows)  # ``twins`` has rewritten them all

    def _erase(self):
        self._attempt("look", -1)
        with suppress(UnreadableError):
            self.counts["erased"] += bool(self.members.erase())
        self._forget_retired(self.rows)

    def _compare(self):
        for engine in self.members.all:
            version = self.versions[engine]
            for key, (color, text, values) in self.rows.items():
                try:
                    shown = engine.read(lambda app, key=key: app.show(key))
                except UnreadableError:
                    continue
                assert shown[:2] == (version.colors.get(color), text)
                known = values.keys() & shown[2].keys()
                assert {each: shown[2][each] for each in known} == {
                    each: values[each] for each in known
                }


def compare(seed, step_count):
    """Raise ``AssertionError`` at the first fault, and return what has happened."""
    trial = Trial(seed)
    for _ in range(step_count):
        trial.step()
    trial.try_a_field()
    for engine in trial.members.all:
        check_invariants(engine)
        assert copy_of(engine).digest == engine.digest
    return trial.counts
