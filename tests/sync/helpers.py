"""Helpers for the tests of the blocking wrappers."""

import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from clusterconsensus import TcpTransport
from clusterconsensus.sync import Participant, Store, beside
from tests.harness.waiting import until as until
from tests.participant.helpers import STEADY, Book, Ports
from tests.support.patience import PATIENCE


def make(base: Path, ports: Ports, name: str = "a", **options: Any) -> Participant[Book]:
    """A participant that is not started."""
    from clusterconsensus import Member

    address = ports.take()
    return Participant(
        **{
            "cluster": "shop",
            "member": Member(name, address),
            "state": Book(),
            "directory": base / name,
            "transport": TcpTransport(address),
            "settings": STEADY,
            **options,
        }
    )


@contextmanager
def founded(base: Path, **options: Any) -> Iterator[Participant[Book]]:
    """A cluster of one member."""
    ports = Ports()
    try:
        with make(base, ports, **options) as participant:
            participant.init_master()
            yield participant
    finally:
        ports.close()


@contextmanager
def served(base: Path, **admin_options: object) -> Iterator[tuple[Store, str]]:
    """Yield a store of one member, and the address at which it serves clients."""
    from clusterconsensus.admin import Admin

    with closing(Ports()) as ports:
        address = ports.take()
        store = Store("a", members={"a": ports.take()}, directory=base / "a")
        with store, beside(store, lambda member: Admin(member, address=address, **admin_options)):
            yield store, address


class Background(threading.Thread):
    """A call in a thread of its own; ``outcome`` is its result or its error."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        super().__init__(daemon=True)
        self._function = function
        self._arguments = arguments
        self._outcome: object = None
        self.start()

    def run(self) -> None:
        try:
            self._outcome = self._function(*self._arguments)
        except Exception as error:
            self._outcome = error

    def outcome(self) -> object:
        """Wait for the end."""
        self.join(PATIENCE)
        assert not self.is_alive(), "the call never ended"
        return self._outcome


def public(described: type) -> dict[str, Any]:
    """Return a class's public members, including inherited ones."""
    parts = (vars(part) for part in reversed(described.__mro__) if part is not object)
    return {
        name: found for part in parts for name, found in part.items() if not name.startswith("_")
    }


def parameters(function: Callable[..., Any]) -> list[inspect.Parameter]:
    return list(inspect.signature(function).parameters.values())
