"""The forms of enums, and of the other classes that are no records."""

import copyreg
from collections.abc import Iterator
from enum import Enum
from functools import lru_cache
from typing import Any

from clusterconsensus.codec.kinds import SIMPLE
from clusterconsensus.machine.cells.stored.trees import Tree
from clusterconsensus.machine.cells.values.built_ins import UNDECLARED_ENUM
from clusterconsensus.machine.cells.values.forms import (
    Form,
    Reading,
    Role,
    UnreadableError,
    UnstorableError,
    Writing,
)

_NEW: Any = vars(copyreg)["__newobj__"]
"""The function by which the protocol of ``copy`` asks for ``cls.__new__``."""


def enum_form(tag: int, cls: type[Enum]) -> Form:
    """Return the form of an enum, whose members are stored as their values."""
    members = {each.value: each for each in cls if type(each.value) in SIMPLE}

    def flatten(member: Enum, writer: Writing) -> Tree:
        value = member._value_
        return [tag, value if type(value) in SIMPLE else writer.plain_tree(value)]

    def build(tree: Tree, reader: Reading) -> Enum:
        if type(tree[1]) is not list and tree[1] in members:
            return members[tree[1]]
        return _member(cls, reader.value(tree[1]))

    return Form(Role.SCALAR, flatten, build)


def _member(cls: type[Enum], value: Any) -> Enum:
    """Return the member with exactly a value. A flag or ``_missing_`` might offer another."""
    try:
        member = cls(value)
    except ValueError:
        member = None
    if not isinstance(member, cls) or member.value != value:
        raise UnreadableError(f"{cls.__name__} has no member for the stored {value!r:.80}: add it")
    return member


def _flatten_undeclared(member: Enum, writer: Writing) -> Tree:
    cls = type(member)
    value = writer.plain_tree(member.value)
    return [UNDECLARED_ENUM, cls.__module__, cls.__qualname__, member.name, value]


def _build_undeclared(tree: Tree, reader: Reading) -> Any:
    _, module, qualified_name, name, stored = tree
    value = reader.value(stored)
    try:
        cls = _loaded_enum(module, qualified_name)
    except LookupError:
        reader.is_converted = True
        return value
    if name in cls.__members__ and cls[name].value != value:
        raise UnreadableError(f"{qualified_name}.{name} must keep its stored value {value!r:.80}")
    member = _member(cls, value)
    reader.is_converted |= (cls.__module__, member.name) != (module, name)
    return member


UNDECLARED_ENUM_FORM = Form(Role.SCALAR, _flatten_undeclared, _build_undeclared)
"""The form of a member whose enum no annotation names, such as a ``StrEnum`` in a ``str``. It is
read as its plain value if the program no longer has that enum."""


@lru_cache(maxsize=256)
def _loaded_enum(module: str, qualified_name: str) -> type[Enum]:
    """Find an enum without an import. One of another module counts if its name is unique."""
    namesakes = {each for each in _subclasses(Enum) if each.__qualname__ == qualified_name}
    found = [each for each in namesakes if each.__module__ == module] or list(namesakes)
    if len(found) != 1:
        raise LookupError(qualified_name)
    return found[0]


def _subclasses(cls: type[Enum]) -> Iterator[type[Enum]]:
    for each in cls.__subclasses__():
        yield each
        yield from _subclasses(each)


def text_form(tag: int, cls: type) -> Form:
    """Return the form of a class whose instances are built from their text, such as a URL."""
    return Form(Role.SCALAR, lambda value, _: [tag, str(value)], lambda tree, _: cls(tree[1]))


def copied_form(tag: int, cls: Any) -> Form:
    """Return the form of any other class that a model's field may have, such as ``SecretStr``.

    It stores what ``copy`` would use to copy an instance, but never calls anything but that class.
    """

    def flatten(value: Any, writer: Writing) -> Tree:
        make, arguments, *optional = value.__reduce_ex__(2)
        state, items, pairs = (*optional, None, None, None)[:3]
        if make is not cls and not (make is _NEW and arguments[0] is cls):
            raise UnstorableError(f"a {cls.__qualname__} is not supported: use a record instead")
        writer.note_mutable(value)
        parts = (arguments[make is _NEW :], state, list(items or ()), list(pairs or ()))
        return [tag, make is _NEW, writer.plain_tree(parts)]

    def build(tree: Tree, reader: Reading) -> Any:
        arguments, state, items, pairs = reader.value(tree[2])
        made = cls.__new__(cls, *arguments) if tree[1] else cls(*arguments)
        if state is not None and hasattr(made, "__setstate__"):
            made.__setstate__(state)
        elif state is not None:
            for attributes in state if type(state) is tuple else (state,):  # a dict, and slots
                for name, part in (attributes or {}).items():
                    object.__setattr__(made, name, part)
        for item in items:
            made.append(item)
        for key, item in pairs:
            made[key] = item
        return made

    return Form(Role.SCALAR, flatten, build)


def stand_in_form(base: Any, form: Form) -> Form:
    """Return the form of a class that poses as a built-in scalar, as freezegun's dates do."""
    return Form(
        Role.SCALAR,
        lambda value, writer: form.flatten(base(*base.__reduce_ex__(value, 4)[1]), writer),
        form.build,
    )
