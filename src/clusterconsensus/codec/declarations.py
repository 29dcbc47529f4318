"""Refuses an annotation whose values could not be decoded, before any such value is stored."""

from contextlib import suppress
from typing import Any, Literal, Never, NoExtraItems, ReadOnly, get_args
from weakref import WeakSet

from clusterconsensus.codec.annotations import (
    alternatives,
    annotations_in,
    class_of,
    field_types,
    has_fields,
)
from clusterconsensus.codec.containers import plain_annotation
from clusterconsensus.codec.kinds import (
    ABSTRACT,
    COLLECTIONS,
    ITERABLES,
    LEAVES,
    SIMPLE,
    Shape,
    kind_of,
)
from clusterconsensus.codec.models import decoder
from clusterconsensus.codec.records import is_model, is_typed_dict
from clusterconsensus.codec.type_defaults import ignored_default

_checked: WeakSet[type] = WeakSet()
"""The record types that have passed, because many attributes and parameters share them."""


class UndefinedNameError(TypeError):
    """An annotation cannot be checked, because it uses a name that is not defined yet, or never."""


def check_declared(annotation: Any, name: str, *, subclassable: tuple[type, ...] = ()) -> None:
    """Check that the values of an annotation can be decoded, at any depth.

    The fields of a pydantic model are not checked, because the model decodes them.

    Arguments:
        name: What has the annotation, such as ``Shop.orders``. The error begins with it.
        subclassable: The scalar types whose subclasses the caller decodes by itself.

    Raises:
        UndefinedNameError: an alias or a field uses a name that is undefined.
        TypeError: a type is unsupported. The message names an edit that keeps stored data.
    """
    try:
        problem = _problem_in(annotation, subclassable)
    except NameError as error:
        raise UndefinedNameError(
            f"{name} has a type that needs a name which is undefined at run time ({error}): "
            "import or define that name in the module of the type"
        ) from None
    if problem:
        raise TypeError(f"{name} has an unsupported type: {problem}")


def _problem_in(annotation: Any, subclassable: tuple[type, ...]) -> str | None:
    """Describe the first unsupported type in an annotation, with its remedy."""
    if problem := _decoder_problem(annotation) or ignored_default(
        annotation, _checked.__contains__
    ):
        return problem
    seen: dict[int, list[Any]] = {}  # by class, because an annotation may be unhashable
    pending = [(annotation, "")]
    for current, place in pending:  # the list grows
        for each in alternatives(current):
            cls = class_of(each)
            similar = seen.setdefault(id(cls), [])
            if each in similar or cls in (Any, Literal, ...) or is_model(cls):
                continue
            if isinstance(each, type) and each in _checked:
                continue
            similar.append(each)
            if isinstance(cls, type) and issubclass(cls, subclassable):
                continue
            if problem := _own_problem(each):
                return place + problem
            if has_fields(cls):
                fields = field_types(each).items()
                pending += [(part, f"in {cls.__name__}.{key}, ") for key, part in fields]
            elif isinstance(cls, type) and kind_of(ABSTRACT.get(cls, cls)).base:
                pending += [(part, place) for part in get_args(each)]
    if not subclassable:
        _checked.update(each for similar in seen.values() for each in similar if has_fields(each))
    return None


def _own_problem(annotation: Any) -> str | None:
    """Describe why a type is unsupported, apart from the types of its parts."""
    cls = class_of(annotation)
    if cls in COLLECTIONS or cls in ITERABLES:  # a decoder sees their items only when it has some
        return _decoder_problem(plain_annotation(annotation))
    if is_typed_dict(cls) and _has_extra_items(cls):
        return (
            f"the extra items of {cls.__name__} would be lost; declare each key, or annotate a "
            "dict[str, …] instead"
        )
    if not isinstance(cls, type) or cls in ABSTRACT or has_fields(cls):
        return None
    kind = kind_of(cls)
    if kind.is_declarable or _describes_plain_data(cls):
        return None
    base = kind.base or next((each for each in cls.__mro__ if each in LEAVES), None)
    if base is not None:
        remedy = f"annotate and use a plain {base.__name__} instead"
    elif kind.shape is Shape.SCALAR:
        remedy = "annotate and use its text instead, or make it a field of a pydantic model"
    else:
        remedy = (
            "make it a dataclass, a msgspec Struct or a pydantic model, or annotate and use plain "
            "data such as a dict, a list or a str instead"
        )
    return f"{cls.__qualname__} cannot be decoded; {remedy}"


def _has_extra_items(cls: Any) -> bool:
    bases = filter(is_typed_dict, map(class_of, cls.__orig_bases__))
    extra = getattr(cls, "__extra_items__", NoExtraItems)
    return extra not in (NoExtraItems, Never) or any(map(_has_extra_items, bases))


def _describes_plain_data(cls: type) -> bool:
    """Return whether a class is abstract, like ``Hashable``, and decoded data can implement it."""
    with suppress(TypeError):  # a Protocol that cannot be checked at run time
        return any(issubclass(each, cls) for each in (*SIMPLE, list, dict))
    return False


def _decoder_problem(annotation: Any) -> str | None:
    """Describe why msgspec cannot build a decoder, with a remedy that keeps the encoding."""
    try:
        decoder(annotation)
    except RecursionError:
        return "an alias refers to itself; write Any in the place where it does"
    except TypeError as error:
        found = annotations_in(annotation)
        if any(class_of(each) is ReadOnly for each in found) and "ReadOnly" in str(error):
            return "ReadOnly cannot be decoded; write T instead of ReadOnly[T]"
        if any(f"'{each!r}'" in str(error) for each in found if type(each) is sentinel):
            return "a sentinel cannot be encoded; write None or msgspec.UnsetType instead"
        return f"{error}; annotate one type that covers the values, or Structs with tags in a union"
    return None
