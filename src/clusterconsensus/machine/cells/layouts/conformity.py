"""Compares decoded values with their annotations.

Encoding follows the values, so this is needed only where an annotation has changed, and for the
keys of a ``TypedDict``, whose values have no class of their own.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from clusterconsensus.codec.kinds import SIMPLE
from clusterconsensus.codec.records import origin_of
from clusterconsensus.machine.cells.layouts.description import Description, literal_of
from clusterconsensus.machine.cells.layouts.layout import (
    ANY,
    ITEM,
    KEY,
    TYPED_DICT,
    VALUE,
    Option,
)


def walk(
    description: Description, value: Any, place: int, seen: dict[tuple[int, int], Any]
) -> Iterator[tuple[Any, int, int | None, str]]:
    """Yield a value and all its annotated parts, except the objects that ``seen`` has in a place.

    Each comes with its place, the position of the option that it fits or None, and the field that
    holds it, as in ``Order.note``, or else "".
    """
    pending = [(value, place, "")]
    while pending:
        value, place, field = pending.pop()
        if place == ANY or (id(value), place) in seen:
            continue
        if type(value) not in SIMPLE:
            seen[id(value), place] = value
        options = description.layout.places[place]
        types = description.types[place]
        fitting = (n for n, each in enumerate(options) if _fits(description, value, each, types[n]))
        position = next(fitting, None)
        yield value, place, position, field
        if position is not None and options[position].parts:
            pending += _parts(description, value, options[position], types[position], field)


def _fits(description: Description, value: Any, option: Option, cls: Any) -> bool:
    if option.literals and literal_of(value) not in option.literals:
        return False
    if option.name == TYPED_DICT:
        return isinstance(value, dict) and value.keys() >= set(option.required_keys)
    if option.name == "tuple" and option.parts and ITEM not in option.parts:
        return isinstance(value, tuple) and len(value) == len(option.parts)
    if option.number >= 0 and description.layout.classes[option.number].family == "other":
        return value is not None  # such as ``EmailStr``, whose values are of another class
    return isinstance(value, (int, float) if cls is float else origin_of(cls))


def _parts(
    description: Description, value: Any, option: Option, cls: Any, field: str
) -> list[tuple[Any, int, str]]:
    places = option.parts
    if option.number >= 0 or option.name == TYPED_DICT:
        parts = value if option.number < 0 else description.records[option.number].parts_of(value)
        names = parts.keys() & places.keys()
        return [(parts[name], places[name], f"{cls.__name__}.{name}") for name in sorted(names)]
    if KEY in places:
        keys = [(each, places[KEY], field) for each in value]
        return keys + [(each, places[VALUE], field) for each in value.values()]
    if ITEM in places:
        return [(each, places[ITEM], field) for each in value]
    return [(each, place, field) for each, place in zip(value, places.values(), strict=True)]


def places_below(description: Description, places: Collection[int]) -> set[int]:
    """Return some places, and all places in their parts."""
    parts = (
        each for option in description.options_within(places) for each in option.parts.values()
    )
    return {*places, *parts}


def typed_dicts_in(
    description: Description, value: Any, place: int, seen: dict[tuple[int, int], Any]
) -> Iterator[tuple[dict[str, Any], Mapping[str, int], Any]]:
    """Yield each ``TypedDict`` in a value, with the places of its keys, and its class."""
    for part, own_place, position, _ in walk(description, value, place, seen):
        if position is not None and type(part) is dict:
            option = description.layout.places[own_place][position]
            if option.name == TYPED_DICT:
                yield part, option.parts, description.types[own_place][position]
