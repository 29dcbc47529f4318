"""Adds a new layout to a catalog, as an edit of the earlier ones.

A class continues the one that stood in its place, so it may be renamed or moved. A field continues
the one with its name, or else a vanished one with its code.
"""

from collections.abc import Callable, Iterator
from functools import partial

from msgspec.structs import replace

from clusterconsensus.machine.cells.layouts.catalog import Catalog, LoggedLayout, TreeShape
from clusterconsensus.machine.cells.layouts.layout import (
    ANY,
    ITEM,
    KEY,
    ClassLayout,
    Layout,
    Option,
)

type IsRetired = Callable[[int, str], bool]
"""Whether the new layout retires a name of one of its classes, by number."""


def earlier_names(old: ClassLayout, new: ClassLayout) -> dict[str, str]:
    """Return the name that each field or member had in an earlier class, if it had any."""
    vanished = {code: name for name, code in old.codes.items() if name not in new.codes}
    found = {
        name: name if name in old.codes else vanished.get(code) for name, code in new.codes.items()
    }
    return {name: earlier for name, earlier in found.items() if earlier}


def corresponding_places(
    old: Layout, new: Layout
) -> Iterator[tuple[int, int, list[tuple[Option, Option]]]]:
    """Yield each pair of places that hold the same values, with the options that correspond."""
    pending = [
        (old.attributes[name], place)
        for name, place in new.attributes.items()
        if name in old.attributes
    ]
    seen = set(pending)
    for old_place, new_place in pending:  # the list grows
        pairs = _corresponding_options(old, old.places[old_place], new, new.places[new_place])
        yield old_place, new_place, pairs
        for before, after in pairs:
            names = {}
            if before.number >= 0:
                names = earlier_names(old.classes[before.number], new.classes[after.number])
            for name, place in after.parts.items():
                earlier = before.parts.get(names.get(name, name), before.parts.get(ITEM))
                if earlier is not None and (earlier, place) not in seen:
                    seen.add((earlier, place))
                    pending.append((earlier, place))


def _corresponding_options(
    old: Layout, befores: list[Option], new: Layout, afters: list[Option]
) -> list[tuple[Option, Option]]:
    """Pair the options of two places: by name, then by label, and then the last of each family."""

    def traits(layout: Layout, option: Option) -> tuple[str, str, str]:
        if option.number < 0:
            return "container" if option.parts else option.name, option.name, ""
        described = layout.classes[option.number]
        return described.family, described.name, described.label

    olds = [(traits(old, each), each) for each in befores]
    news = [(traits(new, each), each) for each in afters]
    pairs = []
    for fits in (_has_same_name, _has_same_label, _has_no_other_label):
        for before in olds.copy():
            found = [after for after in news if fits(before[0], after[0])]
            rivals = [each for each in olds if found and fits(each[0], found[0][0])]
            if len(found) == len(rivals) == 1:
                pairs.append((before[1], found[0][1]))
                olds.remove(before)
                news.remove(found[0])
    return pairs


def _has_same_name(old: tuple[str, str, str], new: tuple[str, str, str]) -> bool:
    return old[:2] == new[:2] and _has_no_other_label(old, new)


def _has_same_label(old: tuple[str, str, str], new: tuple[str, str, str]) -> bool:
    return old[0] == new[0] and old[2] == new[2] != ""


def _has_no_other_label(old: tuple[str, str, str], new: tuple[str, str, str]) -> bool:
    return old[0] == new[0] and (old[2] == new[2] or not (old[2] and new[2]))


def _class_pairs(old: Layout, new: Layout) -> list[tuple[int, int]]:
    """Return the numbers of the classes that may continue each other, the likeliest first."""
    by_place = [
        (before.number, after.number)
        for _, _, pairs in corresponding_places(old, new)
        for before, after in pairs
        if before.number >= 0
    ]
    by_place.sort(key=lambda pair: old.classes[pair[0]].name != new.classes[pair[1]].name)
    by_name = [
        (old_number, new_number)
        for old_number, before in enumerate(old.classes)
        for new_number, after in enumerate(new.classes)
        if (before.family, before.name) == (after.family, after.name)
    ]
    return by_place + by_name


def add_layout(catalog: Catalog, layout: Layout, is_retired: IsRetired) -> None:
    """Add a layout, and a shape for each of its classes that has none yet."""
    lineages: dict[int, int] = {}
    for logged in catalog.newest_first():
        for old_number, number in _class_pairs(logged.layout, layout):
            lineage = catalog.shape(logged.tags[old_number]).lineage
            if number not in lineages and lineage not in lineages.values():
                lineages[number] = lineage
    tags = []
    for number, described in enumerate(layout.classes):
        lineage = lineages.get(number, len(catalog.shapes))  # it is named after its first shape
        tags.append(_tag_of(catalog, lineage, described, partial(is_retired, number)))
    catalog.layouts.append(LoggedLayout(layout, tags))


def versions_of(catalog: Catalog, lineage: int) -> Iterator[tuple[ClassLayout, int]]:
    """Yield the class of a lineage in each layout that has one, with its tag, newest first."""
    for logged in catalog.newest_first():
        for described, tag in zip(logged.layout.classes, logged.tags, strict=True):
            if catalog.shape(tag).lineage == lineage:
                yield described, tag


def _tag_of(
    catalog: Catalog, lineage: int, new: ClassLayout, is_retired: Callable[[str], bool]
) -> int:
    """Return the tag of the latest shape if it fits a class, and otherwise add a shape."""
    versions = list(versions_of(catalog, lineage))
    if not versions:
        return catalog.add_shape(TreeShape(lineage, new.fields, new.has_mask, new.has_identity))
    latest, tag = versions[0]
    shape = catalog.shape(tag)
    if new.family == "enum":
        reuses = [(code, len(catalog.shapes)) for code in _reused_codes(versions, new)]
        return catalog.add_shape(replace(shape, reuses=shape.reuses + reuses)) if reuses else tag
    ids = _field_ids(catalog, versions, new, is_retired)
    if (ids, new.has_mask, new.has_identity) == (shape.fields, shape.has_mask, shape.has_identity):
        return tag
    # A removed field keeps a value in effect, so that an older class can still read new records.
    defaults = catalog.defaults.get(lineage, {})
    fills = shape.fills | {each: defaults[each] for each in shape.fields if each in defaults}
    names = dict(zip(shape.fields, latest.fields, strict=True))
    fills = {
        each: fill
        for each, fill in fills.items()
        if each not in ids and not is_retired(names.get(each, each))
    }
    return catalog.add_shape(TreeShape(lineage, ids, new.has_mask, new.has_identity, fills))


def _reused_codes(versions: list[tuple[ClassLayout, int]], new: ClassLayout) -> list[str]:
    """Return the values that an enum gives to new members, after others with them were removed.

    A class that still has such a member may become master again, so the two need different tags.
    """
    added = {code: name for name, code in new.codes.items() if not new.is_flag or _is_bit(code)}
    for code in versions[0][0].codes.values():
        added.pop(code, None)
    earlier = [each for old, _ in versions for each in old.codes.items()]
    return sorted({code for name, code in earlier if added.get(code, name) != name})


def _is_bit(code: str) -> bool:
    return code.isdigit() and int(code).bit_count() == 1


def codes_that_differ(one: TreeShape, other: TreeShape) -> set[str]:
    """Return the values that stand for different members in two shapes of an enum."""
    return {code for code, _ in set(one.reuses) ^ set(other.reuses)}


def _field_ids(
    catalog: Catalog,
    versions: list[tuple[ClassLayout, int]],
    new: ClassLayout,
    is_retired: Callable[[str], bool],
) -> list[str]:
    ids: dict[str, str] = {}
    for position, (old, tag) in enumerate(versions):
        old_ids = dict(zip(old.fields, catalog.shape(tag).fields, strict=True))
        for name, earlier in earlier_names(old, new).items():
            is_same = earlier == name or (position == 0 and not is_retired(earlier))
            if is_same and name not in ids and old_ids.get(earlier, "") not in ("", *ids.values()):
                ids[name] = old_ids[earlier]
    used = {each for _, tag in versions for each in catalog.shape(tag).fields}
    fresh = {name: f"{name} {len(catalog.shapes)}" if name in used else name for name in new.fields}
    return [ids.get(name, fresh[name]) for name in new.fields]


def narrowed_places(catalog: Catalog, own: LoggedLayout) -> set[int]:
    """Return the places of a new layout that may not allow all values that were stored there.

    A place is compared with the latest layout, and with those from which the cluster has returned.
    It is compared with an older one only if these lack it.
    """
    narrowed: set[int] = set()
    compared: set[int] = set()
    for logged in catalog.newest_first():
        if logged is own:
            continue
        is_recent = any(logged is each for each in catalog.layouts[catalog.latest :])
        skipped = set() if is_recent else compared.copy()
        for old_place, place, pairs in corresponding_places(logged.layout, own.layout):
            compared.add(place)
            options = logged.layout.places[old_place]
            kept = [
                before for before, after in pairs if _allows(catalog, logged, before, own, after)
            ]
            if any(each.name == "float" for each in own.layout.places[place]):
                kept += [each for each in options if each.name == "int" and each not in kept]
            if place not in (ANY, *skipped) and (old_place == ANY or len(kept) < len(options)):
                narrowed.add(place)
    return narrowed


def _allows(
    catalog: Catalog, old: LoggedLayout, before: Option, new: LoggedLayout, after: Option
) -> bool:
    """Return whether an option allows all values of an earlier one, apart from their parts."""
    if after.literals and not (before.literals and set(before.literals) <= set(after.literals)):
        return False
    if before.number >= 0:
        lineages = {
            catalog.shape(old.tags[before.number]).lineage,
            catalog.shape(new.tags[after.number]).lineage,
        }
        return len(lineages) == 1
    has_same_parts = before.parts.keys() == after.parts.keys()
    return (
        before.name == after.name and has_same_parts and before.required_keys == after.required_keys
    )


def could_hold(old: Layout, old_name: str, new: Layout, new_name: str) -> bool:
    """Return whether an attribute has about the type of one with another name in an old layout."""
    renamed = replace(old, attributes={new_name: old.attributes[old_name]})
    for old_place, place, pairs in corresponding_places(renamed, new):
        names = {each.name for each in (*old.places[old_place], *new.places[place])}
        if not (pairs or ANY in (old_place, place) or names >= {"int", "float"}):
            return False
        for before, after in pairs:
            are_records = before.number >= 0 and before.parts
            if are_records and before.parts.keys().isdisjoint(after.parts):
                return False
            if (KEY in before.parts) != (KEY in after.parts):
                return False
    return True


def swapped_name(before: Layout, old: ClassLayout, after: Layout, new: ClassLayout) -> str:
    """Return why a class that continues another seems not to be a renamed one, or ""."""
    names = {old.name, new.name}
    layouts = (before, after)
    if len(names) == 1 or not all(names <= {cls.name for cls in each.classes} for each in layouts):
        return ""
    return (
        f"a stored {old.name} would be read as a {new.name}: give both classes their previous "
        "places and tags, or add a new field or attribute and move the data"
    )


def moved_code(old: ClassLayout, new: ClassLayout) -> str:
    """Return why a class would read a stored member or position as another name, or ""."""
    names = {code: name for name, code in new.codes.items()}
    for name, code in old.codes.items() if new.family in ("enum", "tuple") else ():
        reader = names.get(code, name)
        is_bit = new.is_flag and _is_bit(code)
        if is_bit and code not in names and name in new.codes:  # an IntFlag accepts unnamed bits
            return f"stored flags would lose {new.name}.{name}: give it its previous value, {code}"
        if reader != name and (name in new.codes or reader in old.codes):
            what = "values" if new.family == "enum" else "positions"
            return (
                f"the names in {new.name} have other {what}, so {old.name}.{name} would be read as "
                f"{reader}. Give each its previous one, and add new names at the end"
            )
    return ""
