"""The interface of a measured system, and the processes of its turn."""

import asyncio
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec

from bench.support.processes import BenchError, environment
from tests.harness.processes import ENDING_WITH_PARENT, ROOT, Process

SERVERS = ("a", "b", "c")
"""The first one leads at the start. The caller uses the last one, if it has a choice."""
CALLERS = 64
ACCOUNTS = [f"account-{number}" for number in range(CALLERS)]
DEPOSIT_CENTS = 11
START_SECONDS = 90.0


class ClientTarget(msgspec.Struct):
    """The arguments of a class's client, and the length to which it pads the accounts' names."""

    addresses: list[str]
    cluster: str
    tls_files: dict[str, str]
    name_width: int


Target = ClientTarget | str
"""The connection details of a system, for another process. A string is the URL of PostgreSQL."""


class Host:
    """The directory and the processes of one turn, which run until ``stack`` is closed."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.directory = directory
        self.stack = stack
        self._processes: dict[str, Process] = {}

    def spawn(
        self, name: str, command: Sequence[object], variables: Mapping[str, str] | None = None
    ) -> int:
        """Start a program, and return its process id."""
        inherited = {k: v for k, v in environment().items() if not k.lower().endswith("_proxy")}
        process = Process(
            [*ENDING_WITH_PARENT, *command],
            self.directory / f"{name}.log",
            cwd=ROOT,
            env=inherited | dict(variables or {}),
            is_group=True,
        )
        self._processes[name] = self.stack.enter_context(process)
        return process.pid

    def spawn_module(
        self, name: str, module: str, *arguments: object, variables: Mapping[str, str] | None = None
    ) -> int:
        """Start ``python -m module``, and return its process id."""
        return self.spawn(name, [sys.executable, "-m", module, *arguments], variables)

    async def await_start[ResultT](
        self, what: str, attempt: Callable[[], Awaitable[ResultT]]
    ) -> ResultT:
        """Repeat an attempt until it raises no error, and return its result."""
        deadline = time.monotonic() + START_SECONDS
        while True:
            try:
                return await attempt()
            except Exception as error:
                for name, process in self._processes.items():
                    if process.poll() is not None:
                        raise BenchError(f"{name} has exited: {process.logged(300)!r}") from error
                if time.monotonic() > deadline:
                    text = f"waited {START_SECONDS:g} s until {what}: {error!r}"
                    raise BenchError(text) from error
            await asyncio.sleep(0.1)


class System(ABC):
    """One version of the service, with its servers."""

    outage_errors: tuple[type[Exception], ...] = ()
    """After one of these, the caller repeats a deposit with the same key."""

    def __init__(self, host: Host) -> None:
        self.host = host

    @abstractmethod
    async def start(self) -> None:
        """Start the servers, and wait until they replicate. All ``ACCOUNTS`` are then empty."""

    @abstractmethod
    async def deposit(self, account: str, cents: int, key: str | None) -> None:
        """Add to a balance. A deposit with a key takes effect once, even if it is repeated."""

    @abstractmethod
    async def payout(self, account: str, cents: int, key: str) -> None:
        """Request a payout, and return when the request is durable."""

    @abstractmethod
    async def read(self, account: str) -> tuple[int, int]:
        """Return an account's balance, and the cents that the bank has confirmed."""

    @abstractmethod
    async def leader_pids(self) -> list[int]:
        """Return the processes of the server that leads."""

    def blocking_target(self) -> Target | None:
        """Return how blocking callers reach the system; None if it is measured without them."""
        return None

    async def fail_over(self) -> None:  # noqa: B027
        """Appoint a new leader, if the system does not do that itself."""
