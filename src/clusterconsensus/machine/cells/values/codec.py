"""Collects the forms of one version of a class, and converts the keys of its tables."""

from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Any

from clusterconsensus.codec.kinds import mutable_part
from clusterconsensus.machine.cells.stored.sections import Opaque
from clusterconsensus.machine.cells.stored.trees import Tree, pack
from clusterconsensus.machine.cells.values.built_ins import BUILT_INS, TEXT, UNDECLARED_ENUM
from clusterconsensus.machine.cells.values.classes import UNDECLARED_ENUM_FORM, stand_in_form
from clusterconsensus.machine.cells.values.constants import Constants
from clusterconsensus.machine.cells.values.forms import Form, Role, UnreadableError, UnstorableError
from clusterconsensus.machine.cells.values.plain_writer import PlainWriter
from clusterconsensus.machine.cells.values.reader import LINK_BUILDERS, Forms, Reader, Source
from clusterconsensus.machine.table_views import VIEW_IN_VALUE, is_view

_OWN_TREES = frozenset({str, int, bytes})
_are_own_types = _OWN_TREES.issuperset
_TUPLE, _ = BUILT_INS[tuple]


class _FormsByType(dict[type, Form]):
    def __missing__(self, cls: type) -> Form:
        if issubclass(cls, Enum):
            return UNDECLARED_ENUM_FORM
        if is_view(cls):
            raise UnstorableError(VIEW_IN_VALUE)
        for base in cls.__mro__[1:]:
            # A stand-in, such as freezegun's datetime, claims its base as a subclass.
            if base in BUILT_INS and self[base].role is Role.SCALAR and issubclass(base, cls):
                return stand_in_form(base, self[base])
            if base in self or base in (int, float):
                raise UnstorableError(
                    f"it holds a {cls.__qualname__}, and a subclass of {base.__qualname__} is not "
                    f"supported: store a {base.__qualname__}, or name the subclass in an annotation"
                )
        raise UnstorableError(
            f"it holds a {cls.__qualname__}, which is no supported type, or a record class that no "
            "annotation of the state names"
        )


def forms_of(by_type: Mapping[type, Form], by_tag: Mapping[int, Form]) -> Forms:
    """Return the built-in forms, and those that write some classes and read some tags."""
    written = _FormsByType({cls: form for cls, (_, form) in BUILT_INS.items()})
    written |= {str: TEXT, bytes: TEXT, **by_type}
    read = {**dict(BUILT_INS.values()), UNDECLARED_ENUM: UNDECLARED_ENUM_FORM, **by_tag}
    return Forms(written, read, {tag: form.build for tag, form in read.items()} | LINK_BUILDERS)


def plain_reader(forms: Forms) -> Reader:
    """Return a reader for trees without links."""
    return Reader(Source(forms, {}, {}, _NO_CONSTANTS))


_NO_CONSTANTS = Constants()
_BUILT_IN = Forms({}, {}, {tag: form.build for tag, form in BUILT_INS.values()})
"""The forms that every version reads alike."""


class KeyCodec:
    """Converts the keys of tables. A section keeps them as objects, so they must be values."""

    def __init__(self, forms: Forms) -> None:
        self._forms = forms

    def key_tree(self, key: Any) -> Tree:
        """Return the tree of a key."""
        if type(key) is tuple and _are_own_types(map(type, key)):  # a shortcut
            return [_TUPLE, list(key)]
        return key if type(key) in _OWN_TREES else PlainWriter(self._forms.by_type).tree(key)

    def read_key(self, tree: Tree) -> tuple[Any, bool]:
        """Return a key or an ``Opaque``, and whether it consists only of built-in types."""
        if type(tree) is not list:
            return tree, True
        if tree[0] == _TUPLE and _are_own_types(map(type, tree[1])):  # a shortcut
            return tuple(tree[1]), True
        try:
            return plain_reader(_BUILT_IN).value(tree), True
        except KeyError:  # it has the tag of a class
            reader = plain_reader(self._forms)
        try:
            key = reader.value(tree)
            reason = reader.loss or _fault_of(key, reader.value(tree))
        except UnreadableError as error:
            reason = str(error)
        return Opaque(pack(tree), reason) if reason else key, False

    def check_keys(self, keys: Iterable[Any]) -> None:
        """Raise ``UnstorableError`` unless every member would find some new keys again."""
        for key in keys:
            if not (
                type(key) in _OWN_TREES or (type(key) is tuple and _are_own_types(map(type, key)))
            ):
                stored = plain_reader(self._forms).read(pack(self.key_tree(key)))
                if fault := _fault_of(key, stored):
                    raise UnstorableError(fault)


def _fault_of(key: Any, copy: Any) -> str:
    """Return why a value cannot be a key of a table, or ""."""
    if mutable_part(key) is None and key == copy:
        return ""
    return (
        f"the key {key!r:.80} can change, or does not equal its copy: use a number, a text, or a "
        "tuple or frozen record of those"
    )
