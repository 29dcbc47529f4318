"""Runs random calls on a class with indexes, and on a twin that scans its table for each lookup."""

import io
import operator
import random
import weakref
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice

from clusterconsensus import Index, Machine, Refusal, Table
from clusterconsensus.machine.indexes.catalog import TableIndexes, catalog_of, guard_indexes
from clusterconsensus.machine.readings.earlier_state import read_beside_calls
from clusterconsensus.machine.readings.references import Survey
from clusterconsensus.machine.readings.watch import SpoiledError
from tests.machine.readings.random_readings import finish, snapshot_of


@dataclass
class Owner:
    name: str


@dataclass
class Lot:
    ends: float
    owner: Owner
    code: int | None = None
    tags: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class Note:
    ends: float
    code: int | None = None


KEYS = {
    "by_key": ("lots", None),
    "ending": ("lots", lambda lot: lot.ends if lot.ends < 40 else None),
    "by_owner": ("lots", lambda lot: (lot.owner.name, lot.ends)),
    "by_code": ("lots", lambda lot: lot.code),
    "by_tag": ("lots", lambda lot: 60 // (sum(lot.tags) - 7)),  # it raises for one sum
    "notes_ending": ("notes", lambda note: note.ends),
    "notes_by_code": ("notes", lambda note: note.code),
    "owners_by_name": ("owners", lambda owner: owner.name),
}
UNIQUE = ("by_code", "notes_by_code")
NAMES = ("", "a", "a\0", "ab", "b", "é")
BOUNDS = {
    "at_least": operator.ge,
    "above": operator.gt,
    "at_most": operator.le,
    "below": operator.lt,
    "starts_with": str.startswith,
}


class Scanning(Machine):
    lots: Table[float, Lot] = {}  # noqa: RUF012
    notes: Table[float, Note] = {}  # noqa: RUF012
    owners: Table[int, Owner] = {}  # noqa: RUF012
    featured: list[Lot] = []  # noqa: RUF012

    def act(self, seed: int, size: int) -> list:
        seen = []
        self._steps(random.Random(seed), size, [], seen)
        self._verify()
        return seen

    def inner(self, seed: int, size: int, held: list, seen: list) -> None:
        self._steps(random.Random(seed), size, held, seen)

    def _steps(self, rng, size, held, seen):
        for _ in range(rng.choice((1, 1, 2, 4, 10))):
            self._step(rng, size, held, seen)
        if rng.random() < 0.2:
            raise KeyError(repr(seen))

    def _step(self, rng, size, held, seen):
        number = rng.choice((int, float))  # equal keys, which a lookup must not confuse
        key, ends = number(rng.randrange(size)), float(rng.randrange(-5, 50))
        code = rng.choice((None, rng.randrange(4 * size)))
        match rng.randrange(26):
            case 0 | 1 | 2:
                owner = self.owners.get(rng.randrange(8)) or Owner(rng.choice(NAMES))
                held.append(Lot(ends, owner, code))
                self.lots[key] = held[-1]
            case 3:
                rng.choice((self.lots, self.notes)).pop(key, None)
            case 4 if key in self.lots:
                held.append(self.lots[key])
                self._change(rng, held[-1], ends, code)
            case 5 | 6 if held:  # perhaps after a lookup
                self._change(rng, rng.choice(held), ends, code)
            case 7 if key in self.lots:
                self.featured = [*self.featured[-3:], self.lots[key]]
            case 8 if self.featured:
                self._change(rng, rng.choice(self.featured), ends, code)
            case 9:
                self.owners.setdefault(int(key) % 5, Owner("a")).name = rng.choice(NAMES)
            case 10 if held:  # one row under two keys, or one list in two rows
                row = rng.choice(held)
                self.lots[key] = rng.choice((row, replace(row, code=None)))
            case 11 | 12:
                self.notes[key] = Note(ends, code)
            case 13 if rng.random() < 0.05:
                self._replace(rng, key)
            case 14:
                self._postpone(rng, size, ends, seen)
            case 15 if key in self.notes:  # the same row under an equal key
                self.notes[key] = self.notes.pop(key)
            case 16 | 17 if rng.random() < 0.5:
                try:
                    self.inner(rng.getrandbits(32), size, held, seen)
                except KeyError as error:
                    seen.append(error.args[0][-200:])
            case 18 | 19 if key in self.lots:
                self._hold_across_lookups(rng, key, ends, seen)
            case 20:
                held.clear()
            case 21:
                self._get_again(rng, key, ends, seen)
            case _:
                seen.append(self._look(rng))

    def _look_at_all(self, seen):
        seen.append(repr([list(self._find(name)) for name in ("ending", "by_owner", "by_tag")]))

    def _hold_across_lookups(self, rng, key, ends, seen):
        """Keep a single reference to a row or to a part, and change it after a lookup."""
        match rng.randrange(5):
            case 0:
                change = partial(setattr, self.lots[key], "ends", ends)
            case 1:
                change = partial(vars(self.lots[key]).update, ends=ends)
            case 2:
                change = partial(self.lots[key].tags.append, rng.randrange(3))
            case 3:
                change = partial(setattr, self.lots[key].owner, "name", rng.choice(NAMES))
            case 4:
                change = partial(setattr, weakref.proxy(self.lots[key]), "ends", ends)
        self._look_at_all(seen)
        change()
        self._look_at_all(seen)

    def _get_again(self, rng, key, ends, seen):
        """Change rows that the call has used and dropped, perhaps in a scan that began earlier."""
        scan = iter(rng.choice((self.lots.values, self.lots.items))())
        self._look_at_all(seen)
        if key in self.lots:
            self.lots[key].ends = ends
        for each in islice(scan, rng.randrange(12)):
            (each[1] if type(each) is tuple else each).ends += 1
        self._look_at_all(seen)

    def _postpone(self, rng, size, ends, seen):
        """Loop over a lookup, and change the rows and look them up meanwhile."""
        found = self._find("ending", at_least=ends - 9, below=ends + 9)
        for each, lot in found.items():
            lot.ends += 2
            seen.append(repr(each))
            if rng.random() < 0.2:
                self.lots.pop(rng.randrange(size), None)
                self.lots.setdefault(rng.randrange(size), Lot(1.0, Owner("b")))
                seen.append((len(self._find("ending", lot.ends)), len(found)))

    def _change(self, rng, lot, ends, code):
        match rng.randrange(5):
            case 0:
                lot.ends = ends
            case 1:
                lot.code = code
            case 2:
                lot.tags[:] = [*lot.tags[-1:], rng.randrange(6)]
            case 3:
                lot.owner.name = rng.choice(NAMES)
            case 4:
                lot.owner = self.owners.get(rng.randrange(5)) or Owner("b")

    def _replace(self, rng, key):
        match rng.randrange(6):
            case 0:
                self.notes.clear()
            case 1:
                self.notes = dict(self.notes)
            case 2:
                self.lots |= {key: Lot(1.0, Owner("b"))}
            case 3:
                vars(self)
            case _:
                self.lots = {each: lot for each, lot in self.lots.items() if each % 9 != key % 9}

    def _look(self, rng):
        name = rng.choice([*KEYS])
        equal = (rng.choice(NAMES),) if name == "by_owner" and rng.random() < 0.7 else ()
        options = {"reverse": rng.random() < 0.5, "limit": rng.choice((None, None, 1, 7))}
        if name == "owners_by_name" or (name == "by_owner" and not equal):
            options[rng.choice([*BOUNDS])] = rng.choice(NAMES)
        elif rng.random() < 0.2:
            equal += (rng.randrange(40),)
        else:
            for bound in rng.sample([*BOUNDS][:4], rng.randrange(3)):
                options[bound] = rng.randrange(-10, 100) / 2
        if rng.random() < 0.2 and name != "owners_by_name":
            options["where"] = lambda row: row.ends % 2 == 0
        found = self._find(name, *equal, **options)
        return repr(
            [name, len(found), bool(found), list(found), self._all_pages(name, equal, options)]
        )

    def _all_pages(self, name, equal, options):
        return list(self._find(name, *equal, **options | {"limit": None}))

    def _pairs(self, name):
        table, function = KEYS[name]
        for key, row in getattr(self, table).items():
            try:
                value = key if function is None else function(row)
            except ZeroDivisionError:
                continue
            if value is not None:
                yield value if type(value) is tuple else (value,), key

    def _find(self, name, *equal, reverse=False, limit=None, where=None, **bounds):
        table = getattr(self, KEYS[name][0])
        keys = [
            key
            for value, key in sorted(self._pairs(name), reverse=reverse)
            if value[: len(equal)] == equal
            and all(BOUNDS[each](value[len(equal)], bound) for each, bound in bounds.items())
            and (where is None or where(table[key]))
        ]
        return _Found(keys[:limit], table)

    def _verify(self):
        counts = [Counter(value for value, _ in self._pairs(name)) for name in UNIQUE]
        is_broken = any(sum(lot.tags) == 7 for lot in self.lots.values())
        if is_broken or any(count > 1 for each in counts for count in each.values()):
            raise Refusal


class _Found:
    def __init__(self, keys, table):
        self.keys = keys
        self.table = table

    def __iter__(self):
        return (key for key in self.keys if key in self.table)

    def __len__(self):
        return sum(1 for _ in self)

    def items(self):
        return ((key, self.table[key]) for key in self)


class Indexed(Scanning):
    by_key = Index(Scanning.lots)
    ending = Index(Scanning.lots, KEYS["ending"][1])
    by_owner = Index(Scanning.lots, KEYS["by_owner"][1])
    by_code = Index(Scanning.lots, KEYS["by_code"][1], unique=True)
    by_tag = Index(Scanning.lots, KEYS["by_tag"][1])
    notes_ending = Index(Scanning.notes, KEYS["notes_ending"][1])
    notes_by_code = Index(Scanning.notes, KEYS["notes_by_code"][1], unique=True)
    owners_by_name = Index(Scanning.owners, KEYS["owners_by_name"][1])

    def _find(self, name, *equal, **options):
        return getattr(self, name)(*equal, **options)

    def _all_pages(self, name, equal, options):
        page = self._find(name, *equal, **options)
        keys = list(page)
        while page.next:
            page = self._find(name, *equal, **options, cursor=page.next)
            keys += page
        return keys

    def _verify(self):
        pass


def outcome_of(machine, seed, size):
    try:
        return "done", machine.act(seed, size)
    except KeyError as error:
        return "failed", error.args
    except Refusal:
        return "refused", None
    except TypeError as error:
        if "failed for lots" not in str(error):
            raise
        return "refused", None


def _content(indexes):
    holders = indexes.holders
    parts = {number: {key} for number, key in holders.sole.items()} if holders else {}
    parts |= {number: each.keys for number, each in holders.shared.items()} if holders else {}
    entries = [
        (repr(list(each.blocks.items())), each.omitted, each.duplicates, each.forms)
        for each in indexes.by_name.values()
    ]
    return parts, indexes.filed, indexes.is_stale, entries


def check_fresh(machine):
    """Assert that the indexes equal new ones: nothing is stale, and nothing has leaked."""
    catalog = catalog_of(machine)
    for table, indexes in catalog.tables.items():
        fresh = TableIndexes(catalog.plan, table, getattr(machine, table))
        assert _content(indexes) == _content(fresh), table


def run(seed, calls, size):
    """Raise ``AssertionError`` at the first difference, or return the numbers of the outcomes."""
    rng, pace = random.Random(seed), random.Random(-seed - 1)
    machine, twin = Indexed(), Scanning()
    guard_indexes(machine)  # or a small table would be indexed again at each use
    outcomes = Counter()

    def call():
        number = rng.getrandbits(32)
        outcome = outcome_of(machine, number, size)
        assert outcome == outcome_of(twin, number, size), (seed, outcomes.total())
        outcomes[outcome[0]] += 1
        if number % 5 == 0:
            assert vars(machine) == vars(twin), (seed, outcomes.total())
            assert machine._look(random.Random(number)) == twin._look(random.Random(number))
            check_fresh(machine)

    def finish_beside_calls(steps):
        """The number of steps varies between runs, so it must not decide the calls."""
        left = rng.randrange(25)

        def some_calls():
            nonlocal left
            while left and pace.random() < 0.1:
                left -= 1
                call()

        result = None
        with suppress(SpoiledError):  # garbage of a failed call may refer to a row
            result = finish(steps, some_calls)
        for _ in range(left):
            call()
        return result

    while outcomes.total() < calls:
        call()
        if rng.random() < 0.03:  # take a snapshot beside further calls, and return to it
            survey = Survey(machine)
            finish_beside_calls(survey.steps())
            steps = read_beside_calls(machine, snapshot_of(machine), survey.finish())
            data = b"".join(finish(snapshot_of(machine)()))
            if (chunks := finish_beside_calls(steps)) is not None:
                assert b"".join(chunks) == data, (seed, outcomes.total())
                outcomes["compared"] += 1
            machine = rng.choice((machine, Indexed()))
            guard_indexes(machine)
            machine.install(io.BytesIO(data))
            twin.install(io.BytesIO(data))
            outcomes["installed"] += 1
    return outcomes
