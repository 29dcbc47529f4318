"""Where a record keeps its data: a dataclass, attrs class, Struct, model or named tuple."""

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import is_dataclass
from functools import cached_property, partial
from itertools import starmap
from types import MemberDescriptorType
from typing import Any

import msgspec

from clusterconsensus.codec.records import field_names, is_attrs, is_model, is_named_tuple

EXTRA = "*"
"""Begins the stored name of an extra field of a model."""

SET_FIELDS, EXTRAS, PRIVATE = (
    "__pydantic_fields_set__",
    "__pydantic_extra__",
    "__pydantic_private__",
)
_NO_DATA = frozenset({"__dict__", "__weakref__", "__orig_class__", "__msgspec_cached_hash__"})


def slots_of(cls: type) -> dict[str, Any]:
    """Return the descriptors of the slots in which the instances of a class keep data."""
    members = (item for base in reversed(cls.__mro__) for item in vars(base).items())
    return {
        name: member
        for name, member in members
        if type(member) is MemberDescriptorType and name not in _NO_DATA
    }


def caches_in_slots(cls: type) -> bool:
    """Return whether the slots of a record class that are no fields hold cached properties."""
    return is_attrs(cls) and hasattr(cls, "__getattr__")


def _allows_assignment(cls: type) -> bool:
    """Return whether a frozen class lets a method set some attributes that are no fields."""
    is_plain_subclass = is_dataclass(cls) and "__dataclass_params__" not in vars(cls)
    return is_plain_subclass or is_model(cls) or is_named_tuple(cls)


def _may_cache(name: str, member: object) -> bool:
    """Return whether a member of a class works like ``cached_property``."""
    if name.startswith("__") or callable(member) or isinstance(member, classmethod):
        return False
    return hasattr(member, "__get__") and not hasattr(member, "__set__")


class RecordClass:
    """Takes the instances of a record class apart and builds them, without running its code.

    Arguments:
        required: The fields that forbid None.
    """

    def __init__(self, cls: Any, required: Collection[str], *, has_identity: bool) -> None:
        self.cls = cls
        self.required = required
        self.has_identity = has_identity
        self.is_model = is_model(cls)
        self.is_tuple = is_named_tuple(cls)
        self.fields = fields_of(cls)
        self.slots = slots_of(cls)
        if caches_in_slots(cls):
            self.slots = {name: self.slots[name] for name in self.fields if name in self.slots}
        self.has_dict = bool(cls.__dictoffset__)
        self._private = getattr(cls, "__private_attributes__", {})
        self._allows_extras = self.is_model and cls.model_config.get("extra") == "allow"
        members = [item for base in cls.__mro__ for item in vars(base).items()]
        self.caches = _NO_DATA | {name for name, each in members if type(each) is cached_property}
        """The names in an instance's dict that are not stored."""
        may_grow = _allows_assignment(cls) or any(starmap(_may_cache, members))
        self.is_open = self.has_dict and may_grow and not has_identity
        """Whether an instance is frozen, but can still gain an attribute."""
        self.allocate = _allocator(cls)

    @property
    def is_simple(self) -> bool:
        """Whether an instance usually has nothing but its fields, in its slots or its dict."""
        if self.is_model:
            return not (self._private or self._allows_extras)
        return not self.is_tuple and self.slots.keys() <= set(self.fields)

    @property
    def room(self) -> list[str]:
        """The names of the places in which an instance can keep a part that is no field."""
        shared = {"__dict__": self.has_dict and not self.is_tuple, EXTRA: self._allows_extras}
        return sorted({*self.slots, *filter(shared.get, shared)}.difference(self.fields))

    def accepts(self, name: str) -> bool:
        """Return whether an instance can hold a part that is no field."""
        if name.startswith(EXTRA):
            return self._allows_extras
        return name in self.slots or (self.has_dict and not self.is_tuple)

    def parts_of(self, record: Any) -> dict[str, Any]:
        """Return the fields and the further attributes of a record, by name."""
        parts = dict(zip(self.fields, record, strict=False)) if self.is_tuple else {}
        if self.has_dict:
            parts |= {name: part for name, part in vars(record).items() if name not in self.caches}
        if self.is_model:
            parts |= record.__pydantic_private__ or {}
            parts |= {EXTRA + name: part for name, part in (record.model_extra or {}).items()}
            return parts
        for name, slot in self.slots.items():
            with suppress(AttributeError):  # it is unset
                parts[name] = slot.__get__(record)
        # The instance may inherit a default from its class, where a later edit would change it.
        for name in set(self.fields) - parts.keys():
            if hasattr(self.cls, name) and not hasattr(getattr(self.cls, name), "__get__"):
                parts[name] = getattr(self.cls, name)
        return parts

    def mask_of(self, set_fields: Collection[str]) -> int:
        """Return a bit for each field of a model that is not among its set ones."""
        declared = enumerate(self.cls.model_fields)
        return sum(1 << position for position, name in declared if name not in set_fields)

    def assemble(self, parts: dict[str, Any], unset: Collection[str], record: Any = None) -> Any:
        """Return a record with some parts, or put them into an empty one."""
        if self.is_tuple:
            return tuple.__new__(self.cls, [parts[name] for name in self.fields])
        record = self.allocate() if record is None else record
        self.empty(record)  # a new Struct has placeholders
        if self.is_model:
            private = {name: parts.pop(name) for name in self._private if name in parts}
            extras = {name[1:]: parts.pop(name) for name in list(parts) if name.startswith(EXTRA)}
            parts[SET_FIELDS] = {*self.cls.model_fields, *extras}.difference(unset)
            parts[EXTRAS] = extras if self._allows_extras else None
            parts[PRIVATE] = private if self._private else None
        for name, part in parts.items():
            if name in self.slots:
                self.slots[name].__set__(record, part)
            else:
                record.__dict__[name] = part
        return record

    def empty(self, record: Any) -> None:
        """Remove all parts of a record."""
        if self.has_dict:
            record.__dict__.clear()
        for slot in self.slots.values():
            with suppress(AttributeError):  # it is unset
                slot.__delete__(record)


def fields_of(cls: Any) -> list[str]:
    """Return the names of a record's fields. The private attributes of a model count as fields."""
    if is_named_tuple(cls):
        return list(cls._fields)
    if is_model(cls):
        return [*cls.model_fields, *cls.__private_attributes__]
    return list(field_names(cls) or ())


def _allocator(cls: Any) -> Callable[[], Any]:
    """Return a function that makes an instance without its ``__init__`` or ``__post_init__``."""
    if not issubclass(cls, msgspec.Struct):
        return partial(object.__new__, cls)
    # Only its constructor can make a Struct. So one is made by a subclass without the hook.
    has_hook = hasattr(cls, "__post_init__")
    maker = type(cls)(cls.__name__, (cls,), {"__post_init__": lambda _: None}) if has_hook else cls
    placeholder: list[Any] = []  # with a container in it, the collector tracks the Struct's copies
    template = maker(**dict.fromkeys(cls.__struct_fields__, placeholder))
    object.__setattr__(template, "__class__", cls)
    struct_copy = msgspec.Struct.__copy__  # type: ignore[attr-defined]  # the class may override it
    return partial(struct_copy, template)
