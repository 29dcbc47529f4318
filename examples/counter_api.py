"""Replicated counters in FastAPI: users and members are served on the same port.

::

    pip install '.[http]' fastapi uvicorn
    MEMBERS=a=127.0.0.1:8001,b=127.0.0.1:8002,c=127.0.0.1:8003
    python examples/counter_api.py --id a --members $MEMBERS --directory ~/demo/a
    python examples/counter_api.py --id b --members $MEMBERS --directory ~/demo/b
    python examples/counter_api.py --id c --members $MEMBERS --directory ~/demo/c

    curl -X POST 127.0.0.1:8002/counters/visits?by=3
    curl         127.0.0.1:8001/counters/visits

The transport is mounted into the application instead of listening itself, so there is one port to
open, and one server with one set of logs and limits.
"""

import argparse
import contextlib
import json
import logging
from collections.abc import AsyncIterator
from pathlib import Path

import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

from clusterconsensus import (
    ConsensusError,
    Context,
    OutcomeUnknownError,
    Participant,
    Readable,
    Settings,
)
from clusterconsensus.transport.http import HttpTransport


class Counters:
    """The replicated state. A change is ``[name, amount]``, and returns the new value."""

    def __init__(self) -> None:
        self.values: dict[str, int] = {}

    def apply(self, change: tuple[str, int], context: Context) -> int:
        name, by = change
        self.values[name] = self.values.get(name, 0) + by
        return self.values[name]

    def snapshot(self) -> bytes:
        return json.dumps(self.values).encode()

    def install(self, snapshot: Readable) -> None:
        self.values = json.loads(snapshot.read())


def create_app(member: str, members: dict[str, str], directory: Path) -> FastAPI:
    """Create the application, which runs a cluster member during its lifespan."""
    transport = HttpTransport(members[member], listen=False)
    counters = Participant(
        cluster="counters",
        member=member,
        members=members,
        state=Counters(),
        directory=directory,
        transport=transport,
        # The server stops listening before the member closes, so a handover could not complete.
        settings=Settings(hand_over_on_close=False),
    )

    @contextlib.asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        async with counters:
            yield  # the server starts listening now, so the members can connect

    app = FastAPI(title="Counters", lifespan=lifespan)
    app.mount("/_clusterc", transport.app)

    @app.post("/counters/{name}")
    async def count(name: str, by: int = 1) -> int:
        try:
            value: int = await counters.submit([name, by], timeout=5)
        except OutcomeUnknownError as error:
            value = await counters.retry(error, timeout=30)  # the addition still counts once
        return value

    @app.get("/counters/{name}")
    async def read(name: str) -> int:
        return await counters.read(lambda state: state.values.get(name, 0))

    @app.exception_handler(ConsensusError)
    async def handle_error(request: Request, error: ConsensusError) -> JSONResponse:
        content = {"error": str(error), "code": error.code, "outcome": error.outcome}
        return JSONResponse(content, status_code=503 if error.retryable else 500)

    return app


def addresses(text: str) -> dict[str, str]:
    """Parse a member list such as ``a=HOST:PORT,b=HOST:PORT``."""
    return {name: address for name, _, address in (each.partition("=") for each in text.split(","))}


def main() -> None:
    """Run the program."""
    parser = argparse.ArgumentParser(description="Replicated counters over HTTP.")
    parser.add_argument("--id", required=True, help="this member's id")
    parser.add_argument(
        "--members",
        required=True,
        type=addresses,
        metavar="ID=HOST:PORT,...",
        help="all members; give every member the same list",
    )
    parser.add_argument("--directory", required=True, type=Path, help="data directory")
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    options.directory.parent.mkdir(parents=True, exist_ok=True)
    host, _, port = options.members[options.id].rpartition(":")
    app = create_app(options.id, options.members, options.directory)
    uvicorn.run(app, host=host, port=int(port), access_log=False)


if __name__ == "__main__":
    main()
