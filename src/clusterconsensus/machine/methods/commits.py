"""The calls of a ``Machine`` as commit events show them."""

from functools import cached_property
from typing import Any

from clusterconsensus.machine.base import Machine, resolve
from clusterconsensus.machine.methods.unset_fields import without_unset
from clusterconsensus.util.clean_context import clean_context


class MethodCall(list[Any]):
    """A committed call of a ``Machine``'s method, in ``Committed.changes`` and ``on_commit``.

    ::

        match change:
            case MethodCall("sell", {"count": count}):
                print("sold", count)

    It is also the list ``[method, arguments, named arguments]`` of plain data that was logged.
    """

    __match_args__ = ("method", "arguments")

    def __init__(self, change: list[Any], machine: Machine) -> None:
        name, args, named = change
        super().__init__([name, args, without_unset(named)])
        self._change = change
        self._machine = machine

    @property
    def method(self) -> str:
        """The name of the method, or ``"_rejected"`` if the call was invalid."""
        return str(self[0])

    @cached_property
    def arguments(self) -> dict[str, Any]:
        """The typed arguments by parameter name, with defaults; empty if the call was invalid."""
        try:
            # ``resolve`` finds the method and converts the logged arguments to their types. The
            # clean context keeps the caller's context variables from affecting that.
            method, (args, named) = clean_context().run(resolve, self._machine, self._change)
        except Exception:  # the call was invalid, which its result already reports
            return {}
        bound = method.python_signature.bind(*args, **named)
        bound.apply_defaults()
        return dict([*bound.arguments.items()][1:])  # without ``self``

    def __reduce__(self) -> tuple[Any, ...]:
        return list, ([*self],)  # a copy or a pickle must not include the machine


def as_method_call(machine: Machine, change: Any) -> Any:
    """Return a change as a ``MethodCall``, unless it has another form."""
    match change:
        case [str(), list(), dict()]:
            return MethodCall(change, machine)
    return change
