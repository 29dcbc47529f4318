"""A minimal member process that runs on both the current and the previous library version.

Like ``member``, it reads JSON commands, but supports only those that upgrade tests need.
"""

import asyncio
import ctypes
import json
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from clusterconsensus import ConsensusError, Context, Member, Participant, Settings, TcpTransport


class Counter:
    """Counts changes."""

    def __init__(self, count: int = 0, padding: int = 0) -> None:
        self.count = count
        self.padding = padding

    def apply(self, change: Any, context: Context) -> int:
        self.count += 1
        return self.count

    def snapshot(self) -> bytes:
        return str(self.count).encode() + b" " * self.padding

    def install(self, snapshot: Any) -> None:
        self.count = int(snapshot.read())


def say(**content: object) -> None:
    os.write(1, json.dumps(content).encode() + b"\n")


async def obey(command: dict[str, Any], participant: Participant[Counter]) -> dict[str, object]:
    match command["do"]:
        case "found":
            await participant.init_master()
        case "add":
            await participant.add_participant(Member(command["id"], command["address"]))
        case "remove":
            await participant.remove_participant(command["id"])
        case "submit":
            change: Any = "count"
            for _ in range(command.get("levels", 0)):
                change = [change]
            return {"count": await participant.submit(change)}
        case "open":
            return {"session": await participant.open_session(command["client"])}
        case "repeat":
            session, request = command["session"], command["request"]
            (count,) = await participant.submit_in_session(session, request, ["count"])
            return {"count": count}
        case "read":
            return {"count": await participant.read(lambda state: state.count)}
        case "status":
            status = participant.status()
            return {
                "role": status.role.value,
                "master": "" if status.master is None else status.master.id,
                "level": status.feature_level,
                "diverged": status.diverged,
            }
    return {}


async def main(order: dict[str, Any]) -> None:
    participant = Participant(
        cluster="shop",
        member=Member(order["id"], order["address"]),
        state=Counter(*order.get("preloaded", ())),
        directory=order["directory"],
        transport=TcpTransport(order["address"]),
        settings=Settings(
            heartbeat_seconds=0.04,
            election_timeout_seconds=0.4,
            retry_seconds=0.2,
            segment_bytes=65_536,
        ),
    )
    async with participant:
        await serve(lambda command: obey(command, participant))


async def serve(handle: Callable[[dict[str, Any]], Awaitable[dict[str, object]]]) -> None:
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    say(ready=True)
    while line := await reader.readline():
        command = json.loads(line)
        try:
            found = await handle(command)
        except ConsensusError as error:
            found = {"error": f"{error.code}: {error}"}
        say(answer=command["number"], **found)


def launch(main: Callable[[dict[str, Any]], Coroutine[Any, Any, None]]) -> None:
    given = json.loads(sys.argv[1])
    if sys.platform == "linux":
        ctypes.CDLL(None, use_errno=True).prctl(1, signal.SIGKILL)  # die with the parent
        if os.getppid() != given["parent"]:
            os._exit(1)
    asyncio.run(main(given))


if __name__ == "__main__":
    launch(main)
