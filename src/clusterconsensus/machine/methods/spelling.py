"""Finds a key of a call that was meant for a field, which has got its default instead.

Other unknown keys stay ignored: they come from a newer client, or from another service's payload.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import count, repeat
from typing import Any

from clusterconsensus.codec.kinds import MAPPINGS, SEQUENCES, SETS
from clusterconsensus.codec.records import is_array_like, is_model, is_root_model, tag_of, values_of
from clusterconsensus.machine.fields import Field, encode_default, record_fields
from clusterconsensus.machine.methods import typed_dicts
from clusterconsensus.machine.methods.method import Arguments, Method
from clusterconsensus.machine.methods.typed_dicts import Choices

_SEPARATORS = str.maketrans("", "", "_-. ")
_NESTED = frozenset({dict, list})


def check_spelling(
    method: Method, args: Sequence[object], named: Mapping[str, object], bound: Arguments
) -> None:
    """Raise ``TypeError`` if the conversion of a call to ``bound`` has lost such a key."""
    for step, value in method.given_values(args, named, bound).items():
        plain = args[step] if isinstance(step, int) else named[step]
        if type(plain) in _NESTED:
            _check(method, plain, value, typed_dicts.of_argument(method, step))


def _check(method: Method, plain: Any, value: Any, choices: Choices) -> None:
    """Check a value and its parts, given the dict or list from which it was converted."""
    kind: type = type(value)
    if value is plain:
        return
    if type(plain) is dict:
        known_keys = value.keys() if kind is dict else _spellings(kind)[0]
        if plain.keys() <= known_keys and _NESTED.isdisjoint(map(type, plain.values())):
            return  # the usual record: it has no unknown key, and no part that could have one
    if is_root_model(kind):
        _check(method, plain, value.root, choices and typed_dicts.of_field(kind, "root"))
        return
    records = typed_dicts.fitting(method, choices, value) if kind is dict else [kind]
    for record in records if type(plain) is dict else ():
        _check_keys(method, record, plain, value)
    common, by_index = typed_dicts.of_items(choices, value)
    for step, part, converted in _parts(plain, value):
        if type(part) in _NESTED:
            inner = choices and common + by_index.get(step, [])
            for record in records if choices and type(step) is str else ():
                inner += typed_dicts.of_field(record, step)
            _check(method, part, converted, inner)


def _parts(plain: Any, value: Any) -> Iterable[tuple[object, object, object]]:
    """Return each part of plain data with its key or index, and the value that it has become."""
    kind: type = type(value)
    if type(plain) is list:
        if is_array_like(kind):
            fields = values_of(value)
            return zip(fields, plain[len(tag_of(kind)) :], fields.values(), strict=False)
        if isinstance(value, SETS):  # it has no order, so one member stands for all
            return zip(repeat(None), plain, repeat(next(iter(value), None)))
        steps = getattr(kind, "_fields", None) or count()
        return zip(steps, plain, value, strict=False) if isinstance(value, SEQUENCES) else ()
    parts = value if isinstance(value, MAPPINGS) else values_of(value)
    if isinstance(value, MAPPINGS) and len(value) == len(plain) and value.keys() != plain.keys():
        return zip(repeat(None), plain.values(), value.values())  # the keys were converted
    return [(key, part, parts[key]) for key, part in plain.items() if key in parts]


def _check_keys(method: Method, kind: type, plain: dict[Any, Any], value: Any) -> None:
    keys, fields_by_spelling = _spellings(kind)
    if plain.keys() <= keys:
        return
    kept = value if type(value) is dict else values_of(value)  # with the extra fields of a model
    for key in plain:
        if type(key) is not str or key in keys or key in kept:
            continue
        for field in fields_by_spelling.get(_spelling(key), ()):
            is_retired = f"{kind.__name__}.{key}" in method.retired
            # Only a validator of pydantic sees the keys; ``__post_init__`` does not.
            is_renamed = method.takes_models and not _has_default(value, field)
            if field.key not in plain and not (is_renamed or is_retired):
                raise TypeError(
                    f"{kind.__name__} has no field {key!r:.80}, so {field.key!r} would get its "
                    f"default: write {field.key!r}"
                )


def _has_default(record: Any, field: Field) -> bool:
    """Return whether an omitted field has no value from a validator, which may rename keys."""
    if type(record) is dict:
        return field.key not in record
    if is_model(type(record)):
        return field.name not in record.model_fields_set
    return field.default in (b"", encode_default(getattr(record, field.name, None)))


@lru_cache(maxsize=1024)
def _spellings(kind: type) -> tuple[set[str], dict[str, list[Field]]]:
    """Return the keys of a record type, and its fields by the ``_spelling`` of all their names."""
    fields = record_fields(kind) or ()
    by_spelling: dict[str, list[Field]] = {}
    for field in fields:
        for name in _names(kind, field):
            by_spelling.setdefault(_spelling(name), []).append(field)
    return {*tag_of(kind), *(field.key for field in fields)}, by_spelling


def _names(kind: type, field: Field) -> Iterator[str]:
    """Yield the key of a field, its attribute, and its aliases, which a call cannot use."""
    yield from (field.key, field.name)
    described = getattr(kind, "__pydantic_fields__", {}).get(field.name)
    alias = getattr(described, "validation_alias", None)
    yield from (each for each in getattr(alias, "choices", [alias]) if isinstance(each, str))


def _spelling(name: str) -> str:
    """Return a name without its case and separators."""
    return name.casefold().translate(_SEPARATORS)
