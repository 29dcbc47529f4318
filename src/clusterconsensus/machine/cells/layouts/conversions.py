"""The forms with which a class reads the trees of other versions. They never write."""

from collections.abc import Collection
from enum import Flag
from typing import Any, NoReturn

from clusterconsensus.machine.cells.layouts.catalog import TreeShape
from clusterconsensus.machine.cells.stored.trees import Tree, pack, unpack
from clusterconsensus.machine.cells.values.forms import Form, Reading, Role, UnreadableError
from clusterconsensus.machine.cells.values.record_classes import EXTRA, RecordClass
from clusterconsensus.machine.cells.values.records import assemble_stored, loss_of, split_tree


def _never_written(*_: object) -> NoReturn:
    raise AssertionError("no type has this form")


def unreadable_form(reason: str) -> Form:
    """Return the form of a tag that this class cannot read."""

    def build(*_: object) -> NoReturn:
        raise UnreadableError(reason)

    return Form(Role.SCALAR, _never_written, build)


def other_enum_form(own: Form, codes: Collection[str]) -> Form:
    """Return the form for another shape of an enum, in which some values mean other members."""

    def build(tree: Tree, reader: Reading) -> Any:
        reader.is_converted = True
        member = own.build(tree, reader)
        for each in (member, *(member if isinstance(member, Flag) else ())):
            if repr(each.value) in codes:
                name = type(member).__name__
                raise UnreadableError(
                    f"the stored {each.value!r:.80} means another member than {name}.{each.name}: "
                    "keep both members, each with a value of its own"
                )
        return member

    return Form(Role.SCALAR, _never_written, build)


class Conversion:
    """Reads the records of one shape as those of a class with another shape.

    A field that the class lacks may be left out if it is retired, or if the class's own shape has
    the same value as a fill. Otherwise the reader notes a loss.

    Arguments:
        names: By id, the latest name of each field of the lineage.
        retired: The ids of the retired fields.
    """

    def __init__(
        self,
        stored: TreeShape,
        own: TreeShape,
        kind: RecordClass,
        names: dict[str, str],
        retired: Collection[str],
    ) -> None:
        self._stored = stored
        self._own = own
        self._kind = kind
        self._own_names = dict(zip(own.fields, kind.fields, strict=True))
        self._names = names | self._own_names
        self._retired = retired
        added = [each for each in own.fields if each not in stored.fields]
        self.fills = {each: stored.fills.get(each) for each in added}
        """The values of the fields that the stored records lack, or None if there is no default."""
        removed = {*stored.fields, *stored.fills}.difference(own.fields)
        self.drops_retired = not removed.isdisjoint(retired)
        lost_fills = [
            each
            for each in removed.difference(retired, stored.fields)
            if stored.fills[each] != own.fills.get(each)
        ]
        self._certain_loss = self._loss_of(min(lost_fills)) if lost_fills else ""

    @property
    def form(self) -> Form:
        """The form of the stored shape."""
        kind = self._kind
        return Form(Role.SCALAR, _never_written, self._build, lambda _: kind.allocate(), kind.empty)

    def _build(self, tree: Tree, reader: Reading, record: Any = None) -> Any:
        reader.is_converted = True
        reader.loss = reader.loss or self._certain_loss
        stored = self._stored
        trees, unset = split_tree(tree, stored.fields, has_mask=stored.has_mask)
        parts = {}
        others = {}
        for key, part in trees.items():
            if key not in stored.fields:  # an attribute or an extra, which may be a field now
                others[key] = part
            elif key in self._own_names:
                parts[self._own_names[key]] = reader.value(part)
            elif key not in self._retired and pack(part) != self._own.fills.get(key):
                reader.loss = self._loss_of(key)
        unset = [self._own_names[each] for each in unset if each in self._own_names]
        for key, fill in self.fills.items():
            name = self._own_names[key]
            if spelled := others.keys() & {name, EXTRA + name}:
                parts[name] = reader.value(others.pop(min(spelled)))
            else:
                parts[name] = reader.value(unpack(fill or self._refuse_without(name)))
                unset.append(name)
        parts = {name: parts[name] for name in self._kind.fields if name in parts}
        parts |= {name: reader.value(part) for name, part in others.items()}
        return assemble_stored(self._kind, parts, unset, reader, record)

    def _loss_of(self, key: str) -> str:
        return loss_of(self._kind.cls.__name__, self._names[key])

    def _refuse_without(self, name: str) -> NoReturn:
        owner = self._kind.cls.__name__
        raise UnreadableError(
            f"a stored {owner} lacks the field {name!r}: give it a constant default, such as None, "
            "and set its value in a call"
        )
