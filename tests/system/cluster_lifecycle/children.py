"""Start, kill and pause member processes, and record the writes that they acknowledge.

Signals are sent only through the children's own process objects. A child exits with this process:
its standard input closes, and the kernel sends it a parent-death signal.
"""

import asyncio
import contextlib
import os
import random
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

import clusterconsensus
from clusterconsensus.simulation.checkers.history import Operation
from clusterconsensus.simulation.checkers.linearizability import check as linearizable
from clusterconsensus.simulation.checkers.models import MapModel
from tests.harness.async_processes import async_process
from tests.harness.ports import Ports
from tests.harness.processes import ROOT
from tests.support.patience import PATIENCE, until
from tests.support.searches import IS_FULL
from tests.system.cluster_lifecycle.member import Order
from tests.system.cluster_lifecycle.operations import gathered, outcomes, placed

SOURCE = Path(clusterconsensus.__path__[0]).parent


def with_source(source: Path = SOURCE) -> dict[str, str]:
    """Return the variables of a process that imports the tests, and the library from a folder."""
    return os.environ | {"PYTHONPATH": f"{source}:{ROOT}"}


Changes = list[tuple[Any, ...]]
"""What one member has applied: changes of lanes, which have two parts, and of the map."""


class RefusedError(AssertionError):
    """A member refused a command."""


class Child:
    """One process, from its start to its end."""

    def __init__(self, group: Group, name: str, process: asyncio.subprocess.Process) -> None:
        self.name = name
        self.ready = asyncio.Event()
        self.acknowledged = 0
        self._group = group
        self._process = process
        self._answers: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._next = 1
        self._reading = asyncio.ensure_future(self._read())

    async def _read(self) -> None:
        stdout = self._process.stdout
        assert stdout is not None
        while (line := await stdout.readline()).endswith(b"\n"):
            reported = msgspec.json.decode(line)
            if "lane" in reported:
                self.acknowledged += 1
                if reported["place"]:
                    self._group.acknowledged.append(
                        (reported["lane"], reported["number"], reported["place"])
                    )
                if reported.get("stamp"):
                    self._group.stamps.append((reported["place"], reported["stamp"]))
            elif "ready" in reported:
                self.ready.set()
            else:
                answer = self._answers.pop(reported["answer"], None)
                if answer is not None and not answer.done():
                    answer.set_result(reported)
        for answer in self._answers.values():
            if not answer.done():
                answer.set_exception(ConnectionError(f"{self.name} is gone"))

    async def begin(self) -> None:
        """Wait until the member has started.

        Raises:
            ConnectionError: the process has ended before.
        """
        ready = asyncio.ensure_future(self.ready.wait())
        try:
            async with asyncio.timeout(PATIENCE):
                await asyncio.wait({ready, self._reading}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            ready.cancel()
        if not self.ready.is_set():
            raise ConnectionError(f"{self.name} has ended before it took part")

    async def ask(self, do: str, **content: str) -> dict[str, Any]:
        """Send a command and return its result.

        Raises:
            ConnectionError: the process has ended.
            RefusedError: the member says why not.
        """
        answer: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        number, self._next = self._next, self._next + 1
        self._answers[number] = answer
        stdin = self._process.stdin
        if stdin is None or self._reading.done():
            raise ConnectionError(f"{self.name} is gone")
        stdin.write(msgspec.json.encode({"do": do, "number": number, **content}) + b"\n")
        found = await answer
        if "error" in found:
            raise RefusedError(f"{self.name}: {do}: {found['error']}")
        return found

    @property
    def ended(self) -> bool:
        """Whether the process is gone."""
        return self._process.returncode is not None

    def resident_bytes(self) -> int:
        """Return the process's resident memory, or 0 if it has exited or the value is
        unavailable."""
        try:
            pages = Path(f"/proc/{self._process.pid}/statm").read_text().split()[1]
        except OSError:
            return 0
        return int(pages) * os.sysconf("SC_PAGE_SIZE")

    def signal(self, number: signal.Signals) -> None:
        """Signal this process, if it still runs."""
        if self._process.returncode is None:
            self._process.send_signal(number)

    async def kill(self) -> None:
        """Send SIGKILL and read the remaining output."""
        self.signal(signal.SIGKILL)
        await self._process.wait()
        await self._reading

    async def stop_reading(self) -> None:
        """End the task that reads the output."""
        self._reading.cancel()
        await asyncio.wait([self._reading])

    async def leave(self) -> int:
        """Stop the process cleanly and return its exit status."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        status = await self._process.wait()
        await self._reading
        return status


class Group:
    """The members of one cluster, each in a process.

    Arguments:
        base: Where their directories and their logs lie.
        names: Their ids.
        seed: Of every choice.
        reads_locally: Whether the members' clients get unproven reads; see ``Clients``.
        compacts: Whether the members take snapshots often and keep little of the log.
        lanes: How many writers each member has.
        transport: The name of their transport.
        options: What else each member's transport is made with; see ``Order``.
        listed: Whether the members are given the list of all of them, and so form their cluster by
            themselves.
        source: The text of a module like ``stamped_history``, if they replicate its class.
        is_cuttable: Whether they obey the commands ``cut`` and ``heal``.
    """

    pause_seconds = 0.02 if IS_FULL else 0.1
    """See ``Order``. Searches put more load on the members."""

    def __init__(
        self,
        base: Path,
        names: str,
        seed: int,
        *,
        reads_locally: bool = False,
        compacts: bool = False,
        lanes: int = 3,
        transport: str = "tcp",
        options: Mapping[str, Mapping[str, object]] | None = None,
        listed: bool = False,
        source: str = "",
        is_cuttable: bool = False,
    ) -> None:
        self.base = base
        self.listed = listed
        self.reads_locally = reads_locally
        self.compacts = compacts
        self.lanes = lanes
        self.names = names
        self.chance = random.Random(seed)
        self.acknowledged: list[tuple[str, int, int]] = []
        self.stamps: list[tuple[int, str]] = []
        """The nondeterministic results that were acknowledged, each with its position."""
        self.stored_stamps: dict[str, dict[int, str]] = {}
        """By member, the same results as ``histories`` has read them."""
        self.program = base / "stamped_history.py" if source else None
        """The source of the class with which members start."""
        if self.program:
            self.program.write_text(source)
        self.is_cuttable = is_cuttable
        self.running: dict[str, Child] = {}
        self._processes = contextlib.AsyncExitStack()
        self._lives: dict[str, int] = dict.fromkeys(names, 0)
        self._ports = Ports()
        self.addresses = {name: self.take_address(name) for name in names}
        self.transport = transport
        self.options = options or {}

    def take_address(self, name: str) -> str:
        """Reserve an address for a member by keeping its port bound without listening."""
        return self._ports.take()

    def directory(self, name: str) -> Path:
        """Return a member's data directory."""
        return self.base / name

    def launcher(self, name: str) -> list[str]:
        """Return the command prefix for a member's process."""
        return []

    async def start(self, name: str) -> Child:
        """Start or restart a member."""
        self._lives[name] += 1
        order = Order(
            id=name,
            address=self.addresses[name],
            directory=str(self.directory(name)),
            members=dict(self.addresses) if self.listed else None,
            life=self._lives[name],
            parent=os.getpid(),
            clients=str(self.base / f"{name}.{self._lives[name]}.operations"),
            reads_locally=self.reads_locally,
            compacts=self.compacts,
            lanes=self.lanes,
            pause_seconds=self.pause_seconds,
            transport=self.transport,
            options=dict(self.options.get(name, {})),
            program=str(self.program or ""),
            is_cuttable=self.is_cuttable,
        )
        return await self.spawn(name, "tests.system.cluster_lifecycle.member", order)

    async def spawn(self, name: str, module: str, order: object, source: Path = SOURCE) -> Child:
        """Run a module as a member, and wait until it has started."""
        command = [*self.launcher(name), sys.executable, "-m", module]
        with self._log(name) as log:
            starting = async_process(
                [*command, msgspec.json.encode(order).decode()],
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                cwd=ROOT,
                env=with_source(source),
                limit=2**26,  # a response is one line, and may hold a whole state
            )
            process = await self._processes.enter_async_context(starting)
        child = self.running[name] = Child(self, name, process)
        self._processes.push_async_callback(child.stop_reading)
        await child.begin()
        return child

    def _log(self, name: str) -> Any:
        return (self.base / f"{name}.log").open("ab")

    def logs(self) -> str:
        """Return the members' log output."""
        return "\n".join(
            f"{name}: {(self.base / f'{name}.log').read_text()}" for name in self.names
        )

    async def form(self) -> None:
        """Start all members; the first bootstraps the cluster and adds the others."""
        await asyncio.gather(*(self.start(name) for name in self.names))
        first = self.running[self.names[0]]
        await first.ask("found")
        for name in self.names[1:]:
            await first.ask("add", id=name, address=self.addresses[name])
        for child in self.running.values():
            await child.ask("write")

    async def kill(self, *names: str) -> None:
        """Kill members, all at once."""
        children = [self.running.pop(name) for name in names]
        await asyncio.gather(*(child.kill() for child in children))

    async def restart(self, *names: str) -> None:
        """Start members again, and let them write."""
        children = await asyncio.gather(*(self.start(name) for name in names))
        for child in children:
            await child.ask("write")

    async def master(self, *names: str) -> str:
        """Wait until one of these members names a running master that confirms its role; return
        it."""
        while True:
            for name in names or tuple(self.running):
                said = (await self.running[name].ask("status"))["master"]
                if said in (names or self.running):
                    status = await self.running[said].ask("status")
                    if status["role"] == "master":
                        return str(said)
            await asyncio.sleep(0.05)

    async def progress(self, *names: str) -> None:
        """Wait until each of these members has got more of its changes acknowledged."""
        before = {name: self.running[name].acknowledged for name in names or self.running}
        await until(
            lambda: all(self.running[name].acknowledged > count for name, count in before.items())
        )

    def operations(self) -> list[Operation]:
        """Return the operations recorded so far by the clients of all incarnations."""
        return gathered(self.base.glob("*.operations"))

    async def histories(self) -> list[Changes]:
        """Stop the writers, wait until all members are equal, and return what each has applied."""
        children = list(self.running.values())
        await asyncio.gather(*(child.ask("rest") for child in children))
        while True:
            found = [await child.ask("status") for child in children]
            assert not any(status["diverged"] for status in found)
            if len({(status["applied"], status["checksum"]) for status in found}) == 1 and all(
                status["applied"] == status["last"] for status in found
            ):
                break
            await asyncio.sleep(0.02)
        histories = []
        for child in children:
            path = self.base / f"{child.name}.history"
            dumped = await child.ask("dump", path=str(path))
            self.stored_stamps[child.name] = dict(dumped.get("stamps", ()))
            histories.append(read_history(path))
        return histories

    async def finish(self) -> list[Changes]:
        """Collect the histories and stop all members cleanly."""
        histories = await self.histories()
        children = [self.running.pop(name) for name in tuple(self.running)]
        assert [await child.leave() for child in children] == [0] * len(children)
        return histories

    async def close(self) -> None:
        """End what still runs."""
        with self._ports:
            async with self._processes:
                await self.kill(*self.running)


def read_history(path: Path) -> Changes:
    return msgspec.json.decode(path.read_bytes(), type=Changes)


def check(group: Group, histories: list[Changes]) -> None:
    """Check that no acknowledged change is lost, misplaced or applied twice, that no result has
    changed, that all members are equal, and that the map's history is linearizable (I-16).
    """
    history = histories[0]
    assert all(other == history for other in histories)
    assert len(set(history)) == len(history), "a change was applied twice"
    assert group.acknowledged, "nothing was acknowledged"
    for lane, number, place in group.acknowledged:
        assert history[place - 1] == (lane, number), f"change {number} of {lane} is not at {place}"
    for name, stored in group.stored_stamps.items():
        for place, stamp in group.stamps:
            assert stored.get(place) == stamp, f"the result at {place} has changed on member {name}"
    last: dict[str, int] = {}
    for change in history:
        if len(change) == 2:
            lane, number = change
            assert number == last.get(lane, 0) + 1, f"{lane} is out of order at {number}"
            last[lane] = number
    operations = group.operations()
    placed(operations, history)
    found = outcomes(operations)
    assert found.get("get ok"), found
    assert found.get("put ok") or found.get("cas ok"), found
    verdict = linearizable(operations, MapModel())
    assert verdict.ok, verdict.explain()
