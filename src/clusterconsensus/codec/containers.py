"""``deque``, ``Counter``, ``OrderedDict`` and ``defaultdict``, which travel as lists and dicts."""

from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from types import GenericAlias
from typing import Any, get_args

from clusterconsensus.codec.annotations import class_of
from clusterconsensus.codec.kinds import COLLECTIONS, ITERABLES

_COLLECTION_IDS = frozenset(map(id, COLLECTIONS))


def any_collection(kinds: Iterable[Any]) -> bool:
    """Return whether any of some types is one of the ``COLLECTIONS``."""
    return not _COLLECTION_IDS.isdisjoint(map(id, kinds))  # a mark may be unhashable


def plain_annotation(annotation: Any) -> Any:
    """Return ``list[int]`` for ``deque[int]`` and so on, and any other annotation unchanged."""
    kind = class_of(annotation)
    arguments = get_args(annotation)
    if kind in ITERABLES:
        return GenericAlias(list, arguments or (Any,))
    if kind not in COLLECTIONS:
        return annotation
    if kind is Counter:
        arguments = (arguments[0] if arguments else Any, int | float)
    return GenericAlias(COLLECTIONS[kind], arguments) if arguments else COLLECTIONS[kind]


def collection(annotation: Any, items: Any = ()) -> Any:
    """Build a container. A ``defaultdict`` gets the factory that its annotation suggests."""
    kind = class_of(annotation)
    if kind is not defaultdict:
        return kind(items)
    value_type = (get_args(annotation) or [Any])[-1]
    factory = value_type if isinstance(value_type, type) else EmptyFactory(value_type)
    return defaultdict(None if value_type is Any else factory, items)


class EmptyFactory:
    """A factory of the empty containers of an annotation such as ``list[int]``."""

    def __init__(self, annotation: Any) -> None:
        self.annotation = annotation

    def __call__(self) -> Any:
        return collection(self.annotation)


def option_of(value: Any) -> Any:
    """Return what the encoding of a container omits: its ``maxlen``, its factory, or None."""
    if type(value) is deque:
        return value.maxlen
    return value.default_factory if type(value) is defaultdict else None


def has_lost_option(sent: object, arrived: object) -> bool:
    """Return whether a container has arrived without its ``maxlen``, or with another factory."""
    before = option_of(sent)
    after = option_of(arrived)
    if type(sent) is not type(arrived) or before is None or before == after:
        return False
    return not (callable(before) and callable(after) and repr(before()) == repr(after()))


def with_option(value: Any, option: Any) -> Any:
    """Return a container with another ``maxlen`` or factory. Other values have neither."""
    if type(value) is defaultdict:
        value.default_factory = option
    return deque(value, option) if type(value) is deque else value
