"""Members agree on the unset fields of the models in a set, also after an edit of their class."""

from itertools import product

import pytest

from clusterconsensus.machine import call
from clusterconsensus.machine.methods.guard import Guard
from tests.machine.coded import editions, loaded
from tests.machine.defaults import CODEC, sent
from tests.machine.helpers import NOW

TYPES = """
class Patch(pydantic.BaseModel, frozen=True):
    {fields}

@dataclasses.dataclass(frozen=True)
class Held:
    patch: Patch
    <¦note: str = "">

class Pair(NamedTuple):
    patch: Patch
    <¦note: str = "">

class Key(NamedTuple):
    number: int
    <¦note: str = "">

class Nest(pydantic.BaseModel, frozen=True):
    patches: frozenset[Patch]

T = {annotation}
"""
EDITS = {
    "unchanged": "name: str = ''; city: str = ''",
    "appended": "name: str = ''; city: str = ''<¦; age: int = 0>",
    "inserted": "<¦age: int = 0; >name: str = ''; city: str = ''",
    "reordered": "<name¦city>: str = ''; <city¦name>: str = ''",
}
GIVEN = [{"name": "a"}, {"city": "b"}, {"name": "c", "city": ""}, {}]

# An annotation, its value for some models, and its JSON for some dicts.
SHAPES = {
    "set[Patch]": (lambda _, patches: set(patches), list),
    "frozenset[Held]": (
        lambda app, patches: frozenset(map(app.Held, patches)),
        lambda dicts: [{"patch": each} for each in dicts],
    ),
    "set[Pair]": (
        lambda app, patches: set(map(app.Pair, patches)),
        lambda dicts: [[each] for each in dicts],
    ),
    "set[Nest]": (
        lambda app, patches: {app.Nest(patches=patches[:2]), app.Nest(patches=patches[2:])},
        lambda dicts: [{"patches": dicts[:2]}, {"patches": dicts[2:]}],
    ),
    "dict[Key, Patch]": (
        lambda app, patches: {app.Key(number): each for number, each in enumerate(patches)},
        lambda dicts: {(number,): each for number, each in enumerate(dicts)},
    ),
}


def given_in(app, value):
    """Return what each ``Patch`` in a value has set, in a fixed order."""
    found, pending = [], [value]
    for part in pending:
        if isinstance(part, app.Patch):
            found.append(part.model_dump(exclude_unset=True))
        elif isinstance(part, dict):
            pending += part.items()
        elif isinstance(part, set | frozenset | tuple):
            pending += part
        elif isinstance(part, app.Held | app.Nest):
            pending += vars(part).values()
    return sorted(sorted(each.items()) for each in found)


def expected(dicts):
    return sorted(sorted(each.items()) for each in dicts)


def versions(annotation, edit):
    return editions(TYPES.format(fields=EDITS[edit], annotation=annotation))


@pytest.mark.essential
@pytest.mark.parametrize(
    ("annotation", "edit"),
    [*product(SHAPES, ["unchanged", "appended", "inserted"]), ("set[Patch]", "reordered")],
)
def test_calls_and_snapshots_give_the_same_unset_fields(annotation, edit):
    old, new = versions(annotation, edit)
    build, as_json = SHAPES[annotation]
    value = build(old, [old.Patch(**each) for each in GIVEN])
    _, typed = call(old.Shop(), old.Shop.take, [value], {})
    for change in (typed, ["take", [as_json(GIVEN)], {}]):
        data, signatures = sent(old.Shop(), change)
        for app in (old, new):
            shop = app.Shop()
            Guard(shop, bool).apply(CODEC.decode_change(data), NOW, signatures, verify=True)
            assert given_in(app, shop.value) == expected(GIVEN)
            assert given_in(new, loaded(new, shop.snapshot()).value) == expected(GIVEN)


@pytest.mark.parametrize(
    ("annotation", "build"), [("set[Patch]", set), ("dict[Patch, None]", dict.fromkeys)]
)
def test_models_that_a_method_has_built_keep_their_unset_fields(annotation, build):
    old, new = versions(annotation, "inserted")
    shop = old.Shop()
    shop.value = build(old.Patch(**each) for each in GIVEN)
    assert given_in(new, loaded(new, shop.snapshot()).value) == expected(GIVEN)


def test_tuple_is_not_taken_for_a_longer_one_with_the_same_beginning():
    old, new = versions("set[tuple[Patch, ...]]", "appended")
    full = {"name": "a", "city": ""}
    shop = old.Shop()
    shop.value = {(old.Patch(name="a"),), (old.Patch(**full), old.Patch(**full))}
    short, long = sorted(loaded(new, shop.snapshot()).value, key=len)
    assert given_in(new, short) == expected([{"name": "a"}])
    assert given_in(new, long) == expected([full, full])
