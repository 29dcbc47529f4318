"""Carries a ``Refusal`` to its caller, as its message, the names of its classes and its fields.

The receiver looks the names up among the subclasses of ``Refusal`` that it has defined. It imports
only what its own program has imported lazily, and runs no constructor.
"""

import sys
from contextlib import suppress
from importlib import import_module
from pathlib import PurePath
from typing import Any, NamedTuple

from clusterconsensus.calls.refusal_fields import encode_fields, set_fields
from clusterconsensus.errors import RECEIVED, ConsensusError, Refusal, blank_error
from clusterconsensus.util.lazy_imports import THREAD

has_deferred = False
"""Whether a thread of the library has ever left a lazy import to ``finished_in_caller``."""

_SCRIPT = "/"
"""Precedes the file name of a program's main module, which other processes import by that name."""


class Refused(NamedTuple):
    """The parts of a refusal that a caller receives."""

    kind: str
    message: str
    classes: str
    """A line ``module:name`` for its class, and for each base class below ``Refusal``.
    A last line may hold its fields."""


def classes_of(refusal: Refusal) -> str:
    """Return the names by which a receiver finds the class of a refusal, and then its fields."""
    own = [kind for kind in type(refusal).__mro__ if Refusal in kind.__mro__[1:]]
    names = [f"{_module_of(kind)}:{kind.__qualname__}" for kind in own or [Refusal]]
    return "\n".join(filter(None, [*names, encode_fields(refusal)]))


def marked[ErrorT: ConsensusError](error: ErrorT, refused: Refused) -> ErrorT:
    """Return an error, after recording the refusal that it stands for."""
    vars(error)[RECEIVED] = refused
    return error


def received(error: ConsensusError) -> Refused | None:
    """Return the refusal that an error is or stands for, if any."""
    if RECEIVED not in vars(error) and isinstance(error, Refusal):
        return Refused(type(error).__name__, str(error), classes_of(error))
    return vars(error).get(RECEIVED)


def with_own_class[ErrorT: ConsensusError](error: ErrorT) -> ErrorT | Refusal:
    """Return the refusal that an error stands for, or the error if this program lacks the class."""
    global has_deferred
    if (refused := received(error)) is None:
        return error
    for name in refused.classes.split("\n"):
        if found := _find(name) or _find_lazy(name):
            refusal = blank_error(found, refused.message)
            if found.kind is Refusal.kind:  # unless the class has its own
                vars(refusal)["kind"] = refused.kind
            line = refused.classes.rpartition("\n")[2]
            if set_fields(refusal, line, may_import=THREAD.may_import) and not THREAD.may_import:
                has_deferred = True  # an annotation may need a lazy import
            return marked(refusal, refused)
    return error


def finished_in_caller(outcome: Any) -> Any:
    """Give a refusal, or those among a batch's results, the classes that need a lazy import."""
    if type(outcome) is list:
        for index, each in enumerate(outcome):
            if isinstance(each, ConsensusError):
                outcome[index] = finished_in_caller(each)
    elif isinstance(outcome, ConsensusError) and RECEIVED in vars(outcome):
        return with_own_class(outcome)
    return outcome


def _find_lazy(name: str) -> type[Refusal] | None:
    """Run the program's lazy imports that may define a class, unless this thread must not."""
    global has_deferred
    tried: set[str] = set()
    while modules := _lazy_modules_for(name) - tried:
        if not THREAD.may_import:
            has_deferred = True
            return None
        module = min(modules)  # a package may lazily import its submodule in turn
        tried.add(module)
        with suppress(Exception):  # the program's own use of the name will raise it again
            import_module(module)
        if found := _find(name):
            return found
    return None


def _lazy_modules_for(name: str) -> set[str]:
    """Return the pending lazy imports of a class's module, of its packages, or of its name."""
    module, _, qualified = name.rpartition(":")
    outermost = qualified.partition(".")[0]
    found = set()
    for lazy in set(sys.lazy_modules):
        parent, _, last = lazy.rpartition(".")
        if lazy.startswith("clusterconsensus."):  # an ``Index`` has imported our only refusal
            continue
        if f"{module}.".startswith(f"{lazy}."):
            found.add(lazy)
        elif parent and last == outermost:
            found.add(parent)
    return {each for each in found if each not in sys.modules}


def _find(name: str) -> type[Refusal] | None:
    """Return the class of that name and module; the newest, if it was defined again."""
    known = [Refusal]
    for kind in known:  # the list grows
        known += kind.__subclasses__()
    module, _, qualified = name.rpartition(":")
    by_module = {_module_of(kind): kind for kind in known if kind.__qualname__ == qualified}
    alike = [kind for own, kind in by_module.items() if _may_be_same(own, module)]
    return by_module.get(module) or (alike[0] if len(alike) == 1 else None)


def _may_be_same(one: str, other: str) -> bool:
    """Return whether both modules are scripts, or one is the other run as a script."""
    scripts = one.startswith(_SCRIPT) + other.startswith(_SCRIPT)
    names = {each.removeprefix(_SCRIPT).rpartition(".")[2] for each in (one, other)}
    return scripts == 2 or (scripts == 1 and len(names) == 1)


def _module_of(kind: type) -> str:
    if kind.__module__ not in ("__main__", "__mp_main__"):
        return kind.__module__
    return _SCRIPT + PurePath(getattr(sys.modules.get(kind.__module__), "__file__", "")).stem
