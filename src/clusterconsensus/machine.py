"""A plain class as a state machine: its methods are the changes, its attributes the snapshot.

::

    class Till(Machine):
        sold: int = 0

        def sell(self, count: int = 1) -> int:
            self.sold += count
            return self.sold

    number = await shop.call(Till.sell, 2)

A call travels as ``[method, arguments, named arguments]``, plain data in any codec. Annotations say
what the arguments, the result and the attributes are made of again where they arrive.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from typing import Any, ClassVar

import msgspec

from clusterconsensus.errors import ApplyError, InvalidChangeError, SettingsError
from clusterconsensus.machine_state import Attributes, hints_of
from clusterconsensus.printable import printable
from clusterconsensus.state import Context, Readable

logger = logging.getLogger(__name__)

MOST_UNFIT = 16
"""Faults that the log tells of in one class."""
LONGEST_TEXT = 200

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


def _generic(kind: Any) -> Any:
    """A built-in type that is given its parameters only now."""
    return kind


class Method:
    """What a change may call: a function with its annotations.

    Raises:
        TypeError: an annotation names something that the function's module does not have.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        self._types: dict[str, Any] = hints_of(function, function.__qualname__)
        self._returns: Any = self._types.pop("return", Any)
        self._signature = inspect.signature(function)

    def bind(
        self, machine: Machine, args: Sequence[Any], named: Mapping[str, Any]
    ) -> inspect.BoundArguments:
        """The arguments of a call as the annotations want them, made from plain data.

        Raises:
            TypeError, msgspec.ValidationError: the function cannot be called with them.
        """
        bound = self._signature.bind(machine, *args, **named)
        for name, value in bound.arguments.items():
            wanted = self._types.get(name)
            if wanted is not None:
                kind = self._signature.parameters[name].kind
                if kind is inspect.Parameter.VAR_POSITIONAL:
                    wanted = _generic(tuple)[wanted, ...]
                elif kind is inspect.Parameter.VAR_KEYWORD:
                    wanted = _generic(dict)[str, wanted]
                bound.arguments[name] = msgspec.convert(value, wanted)
        return bound

    def typed(self, returned: Any) -> Any:
        """What the function returned, as its annotation says: 0.0 for the ``float`` 0."""
        try:
            return msgspec.convert(returned, self._returns)
        except msgspec.ValidationError:
            return returned  # whoever has called hears of it

    def result(self, found: Any) -> Any:
        """What the function returned, made from plain data.

        Raises:
            ApplyError: it returned something else than its annotation says.
        """
        try:
            return msgspec.convert(found, self._returns)
        except msgspec.ValidationError as error:
            raise ApplyError(
                "TypeError", f"{self.function.__qualname__} returned what it does not say: {error}"
            ) from None


class Machine:
    """The base of a state machine that is written as an ordinary class.

    * Every public method is a change: ``participant.call(Class.method, …)`` runs it on each member,
      in the same order. It must be deterministic: no clock, no chance, no I/O, no iteration over
      sets. What it raises reaches the caller as an ``ApplyError``.
    * Every annotated attribute, with the value that it begins with, belongs to the state and is
      saved with it. There are no others.
    * ``self.context`` tells a method what ``State.apply`` is told: the replicated time, a number
      that only grows.

    It is saved as a whole, at once: a state of many megabytes is better served by the three methods
    of ``State``, or by a store.
    """

    __slots__ = ("__dict__", "__weakref__", "_context")

    _context: Context
    _attributes: ClassVar[Attributes]
    _methods: ClassVar[dict[str, Method]]
    _unfit: ClassVar[set[str]]

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        cls._methods = {}
        cls._unfit = set()

    def __init__(self) -> None:
        vars(self).update(deepcopy(_attributes_of(type(self)).initial))

    @property
    def context(self) -> Context:
        """Of the change that is being applied; the same on every member."""
        return self._context

    def apply(self, change: Any, context: Context) -> Any:
        """Call a method; see ``State``."""
        kind = type(self)
        try:
            name, args, named = change
            held = _method_of(kind, name)
            bound = held.bind(self, args, named)
        except (TypeError, ValueError, InvalidChangeError, msgspec.ValidationError) as error:
            _tell_of_unfit(kind, str(error))
            raise InvalidChangeError(f"no call of {kind.__name__}: {error}") from None
        self._context = context
        # As after a restart, which gives an attribute the type of its annotation.
        attributes = _attributes_of(kind)
        try:
            result = held.typed(held.function(*bound.args, **bound.kwargs))
        finally:
            attributes.settle(vars(self))
        if len(vars(self)) != len(attributes.initial):
            self._refuse_others()
        return result

    def _refuse_others(self) -> None:
        """Raise if there are other attributes than those of the state: they would be lost at a
        restart."""
        name, known = type(self).__name__, _attributes_of(type(self)).initial.keys()
        for other in sorted(vars(self).keys() - known):
            delattr(self, other)
            raise TypeError(
                f"{name}.{other} is not annotated in the class, so it is no part of the state and "
                "was dropped"
            )
        for missing in sorted(known - vars(self).keys()):
            raise TypeError(f"{name}.{missing} belongs to the state and was deleted")

    def snapshot(self) -> bytes:
        """All attributes; see ``State``.

        Raises:
            TypeError: it would not be the same state after a restart: so it must not replace the
                log.
        """
        return _attributes_of(type(self)).encode(vars(self))

    def install(self, snapshot: Readable) -> None:
        """Take all attributes from a snapshot; see ``State``. One that the class has got since
        begins with its value in the class; one that it has no more is dropped."""
        found, dropped = _attributes_of(type(self)).decode(snapshot.read())
        if dropped:
            logger.warning(
                "%s has no attribute %s any more: what the snapshot holds of it is dropped",
                type(self).__name__,
                ", ".join(dropped),
            )
        vars(self).clear()
        vars(self).update(found)


_OWN = frozenset(vars(Machine)) | frozenset(Machine.__annotations__)


def _attributes_of(kind: type[Machine]) -> Attributes:
    found: Attributes | None = vars(kind).get("_attributes")
    if found is None:
        found = kind._attributes = Attributes(kind, _OWN)
    return found


def _method_of(kind: type[Machine], name: str) -> Method:
    """A method that changes may call.

    Raises:
        InvalidChangeError: there is none of that name.
    """
    found = kind._methods.get(name)
    if found is None:
        function = getattr(kind, name, None)
        if hasattr(Machine, name) and not name.startswith("_"):
            raise InvalidChangeError(
                f"{kind.__name__} has no method {name!r} that can be called: every Machine has one "
                "of that name for itself"
            )
        if name.startswith("_") or not inspect.isfunction(function):
            raise InvalidChangeError(f"{kind.__name__} has no method {name!r} that can be called")
        found = kind._methods[name] = Method(function)
    return found


def _tell_of_unfit(kind: type[Machine], text: str) -> None:
    """Say once that a change is lost. When the log is applied again after an upgrade nobody waits
    for its answer."""
    if text not in kind._unfit and len(kind._unfit) < MOST_UNFIT:
        kind._unfit.add(text)
        logger.error(
            "a change in the log does not fit the class %s, and nothing was done: %s. Keep the "
            "methods of older versions, with their arguments, until every member has taken a "
            "snapshot",
            kind.__name__,
            printable(text, LONGEST_TEXT),
        )


def check_machine(machine: Machine) -> None:
    """Find mistakes in a machine that would show only at its first call or snapshot.

    Raises:
        SettingsError: it cannot be a state; the message has the remedy.
    """
    kind = type(machine)
    try:
        for name, _ in inspect.getmembers(kind, inspect.isfunction):
            if not (name.startswith("_") or name in _OWN):
                _method_of(kind, name)
        _attributes_of(kind)
        machine._refuse_others()
        machine.snapshot()
    except TypeError as error:
        raise SettingsError(f"the state cannot be kept: {error}") from None


def call(
    state: object, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]
) -> tuple[Method, list[Any]]:
    """The change that calls a method of a machine, and what makes its result.

    Raises:
        InvalidChangeError: it is no method of the machine, or cannot be called so.
    """
    if not isinstance(state, Machine):
        raise InvalidChangeError(f"{type(state).__name__} is no Machine: use submit")
    machine: Machine = state
    if isinstance(function, str):
        raise InvalidChangeError(f"pass the method itself, {type(state).__name__}.{function}")
    name = getattr(function, "__name__", "")
    held = _method_of(type(machine), name)
    if held.function is not function:
        raise InvalidChangeError(f"{function!r} is no method of {type(machine).__name__}")
    change = [name, list(args), dict(named)]
    try:
        # As it will be where it arrives.
        _, plain_args, plain_named = _decode(_encode(change))
        held.bind(machine, plain_args, plain_named)
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError) as error:
        raise InvalidChangeError(f"{function.__qualname__} cannot be called so: {error}") from None
    return held, change
