"""The form of a record.

Its tree is ``[tag, *fields]``. For a model, a mask of its unset fields precedes the fields. An
*irregular* record lacks a field or has further attributes, and its tree ends with a dict of those.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, NoReturn

from clusterconsensus.machine.cells.stored.trees import MISSING, Tree
from clusterconsensus.machine.cells.values.built_ins import BUILT_INS
from clusterconsensus.machine.cells.values.forms import (
    Form,
    Reading,
    Role,
    UnstorableError,
    Writing,
)
from clusterconsensus.machine.cells.values.record_classes import EXTRA, RecordClass
from clusterconsensus.machine.cells.values.shortcuts import generated_shortcuts, tuple_shortcuts


def split_tree(
    tree: Tree, names: Sequence[str], *, has_mask: bool
) -> tuple[dict[str, Tree], list[str]]:
    """Return the trees of a record's parts by name, and the names of its unset fields."""
    first = 2 if has_mask else 1
    fields = zip(names, tree[first:], strict=False)
    parts = {name: part for name, part in fields if part != [MISSING]}
    if len(tree) > first + len(names):
        parts |= tree[-1]
    mask = tree[1] if has_mask else 0
    return parts, [name for position, name in enumerate(names) if mask >> position & 1]


def record_form(tag: int, kind: RecordClass) -> Form:
    """Return the form of a record class."""

    def flatten(record: Any, writer: Writing) -> Tree:
        parts = kind.parts_of(record)
        for name in kind.required:
            if parts.get(name, ...) is None:
                writer.note_none(kind.cls.__name__, name)
        is_regular = parts.keys() == set(kind.fields)
        tree: Tree = [tag, kind.mask_of(record.model_fields_set)] if kind.is_model else [tag]
        tree += [
            writer.tree(parts.pop(name)) if name in parts else [MISSING] for name in kind.fields
        ]
        if is_regular:
            return tree
        if not all(map(kind.accepts, parts)):
            raise UnstorableError(f"a {kind.cls.__name__} must have nothing but its fields")
        if kind.is_open:  # a constant would not notice another value of such an attribute
            writer.note_mutable(record)
        return [*tree, {name: writer.tree(part) for name, part in parts.items()}]

    def build(tree: Tree, reader: Reading, record: Any = None) -> Any:
        trees, unset = split_tree(tree, kind.fields, has_mask=kind.is_model)
        parts = {name: reader.value(part) for name, part in trees.items()}
        return assemble_stored(kind, parts, unset, reader, record)

    functions: tuple[Any, Any] = (flatten, build)
    if kind.is_tuple:
        functions = functions if kind.has_dict else tuple_shortcuts(tag, kind, flatten)
    elif base := next(filter(BUILT_INS.__contains__, kind.cls.__mro__), None):
        functions = (partial(_refuse_subclass, base), build)
    elif kind.is_simple:
        functions = generated_shortcuts(tag, kind, flatten, build)
    role = Role.OBJECT if kind.has_identity else Role.VALUE
    return Form(role, *functions, lambda _: kind.allocate(), kind.empty)


def _refuse_subclass(base: type, record: Any, writer: Writing) -> NoReturn:
    name = type(record).__name__
    raise UnstorableError(f"a {name} is also a {base.__name__}: keep that in a field instead")


def assemble_stored(
    kind: RecordClass, parts: dict[str, Any], unset: list[str], reader: Reading, record: Any
) -> Any:
    """Assemble a record, and note a loss if its class has no room for an attribute any more."""
    for name in parts.keys() - kind.fields:
        if not kind.accepts(name):
            del parts[name]
            reader.loss = loss_of(kind.cls.__name__, name.removeprefix(EXTRA))
    record = kind.assemble(parts, unset, record)
    if kind.is_open:
        reader.watch(vars(record), kind.caches)
    return record


def loss_of(owner: str, field: str) -> str:
    """Describe the loss of a field's value."""
    return (
        f"{owner} has no field {field!r}, so its value would be lost: keep the field, or discard "
        f'its data with retired=["{owner}.{field}"]'
    )
