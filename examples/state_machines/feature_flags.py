"""A Flask feature-flag service that replicates its flags instead of using a database.

::

    pip install . flask
    MEMBERS=a=127.0.0.1:7001,b=127.0.0.1:7002,c=127.0.0.1:7003
    python examples/state_machines/feature_flags.py --id a --members $MEMBERS \\
        --directory ~/demo/a --http 127.0.0.1:8001
    python examples/state_machines/feature_flags.py --id b --members $MEMBERS \\
        --directory ~/demo/b --http 127.0.0.1:8002
    python examples/state_machines/feature_flags.py --id c --members $MEMBERS \\
        --directory ~/demo/c --http 127.0.0.1:8003

    curl -X PUT  127.0.0.1:8002/flags/new-checkout -d '{"percent": 20}'
    curl         127.0.0.1:8001/flags/new-checkout/for/ada       {"enabled": true}
    curl         127.0.0.1:8001/flags                            every flag, as it is now

Every member serves every request. Checking a flag for a user is a local read: it works during a
network outage, but may be stale. Listing the flags is linearizable. A change that includes
``"version"`` is refused if the flag has changed since that version.
"""

import argparse
import json
import signal
import sys
import zlib
from pathlib import Path
from typing import NoReturn, TypedDict

from flask import Flask, Response, jsonify, request
from werkzeug.serving import make_server

from clusterconsensus import (
    ApplyError,
    ConsensusError,
    Context,
    InvalidChangeError,
    OutcomeUnknownError,
    Readable,
)
from clusterconsensus.sync import Participant


class Flag(TypedDict):
    """The percentage of users for whom a feature is enabled, and the flag's version."""

    percent: int
    version: int


class Flags:
    """The replicated state. A change is ``[name, percent or None, expected version or None]``."""

    def __init__(self) -> None:
        self.flags: dict[str, Flag] = {}

    def apply(self, change: tuple[str, int | None, int | None], context: Context) -> Flag | None:
        name, percent, expected = change
        version = self.flags[name]["version"] if name in self.flags else 0
        if expected is not None and expected != version:
            raise ValueError(f"flag {name!r} has version {version}, not {expected}")
        if percent is None:
            self.flags.pop(name, None)
            return None
        flag = Flag(percent=percent, version=context.sequence)
        self.flags[name] = flag
        return flag

    def snapshot(self) -> bytes:
        return json.dumps(self.flags).encode()

    def install(self, snapshot: Readable) -> None:
        self.flags = json.loads(snapshot.read())

    def is_on(self, name: str, user: str) -> bool:
        """Return whether a flag is on for a user. Each flag selects its own stable set of users."""
        flag = self.flags.get(name)
        return flag is not None and zlib.crc32(f"{name}/{user}".encode()) % 100 < flag["percent"]


def create_app(flags: Participant[Flags]) -> Flask:
    """Create the web application, whose threads share one participant."""
    app = Flask(__name__)

    def change(name: str, percent: int | None, expected: int | None) -> Flag | None:
        try:
            result: Flag | None = flags.submit([name, percent, expected], timeout=5)
        except OutcomeUnknownError as error:
            result = flags.retry(error, timeout=30)  # never applies the change twice
        return result

    @app.get("/flags")
    def list_flags() -> Response:
        return jsonify(flags.read(lambda state: dict(state.flags)))

    @app.get("/flags/<name>/for/<user>")
    def check_flag(name: str, user: str) -> Response:
        enabled = flags.read(lambda state: state.is_on(name, user), consistency="local")
        return jsonify(enabled=enabled)

    @app.put("/flags/<name>")
    def put(name: str) -> tuple[Response, int]:
        body = request.get_json(force=True)
        percent = body.get("percent") if isinstance(body, dict) else None
        if type(percent) is not int or not 0 <= percent <= 100:
            return jsonify(error="percent must be a number from 0 to 100"), 400
        return jsonify(change(name, percent, body.get("version"))), 200

    @app.delete("/flags/<name>")
    def delete(name: str) -> tuple[str, int]:
        change(name, None, request.args.get("version", type=int))
        return "", 204

    @app.errorhandler(ConsensusError)
    def handle_error(error: ConsensusError) -> tuple[Response, int]:
        status = 503  # no master, or this member is unavailable; another one may respond
        if isinstance(error, ApplyError):
            status = 409
        elif isinstance(error, InvalidChangeError):
            status = 400
        return jsonify(error=str(error), code=error.code, retryable=error.retryable), status

    return app


def addresses(text: str) -> dict[str, str]:
    """Parse a member list such as ``a=HOST:PORT,b=HOST:PORT``."""
    return {name: address for name, _, address in (each.partition("=") for each in text.split(","))}


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description="A replicated feature-flag service.")
    parser.add_argument("--id", required=True, help="this member's id")
    parser.add_argument(
        "--members",
        required=True,
        type=addresses,
        metavar="ID=HOST:PORT,...",
        help="all members; give every member the same list",
    )
    parser.add_argument(
        "--http", required=True, metavar="HOST:PORT", help="address of the web service"
    )
    parser.add_argument("--directory", required=True, type=Path, help="data directory")
    return parser.parse_args(arguments)


def stop(*_: object) -> NoReturn:
    """Handle SIGTERM by raising ``SystemExit``, so that ``with`` blocks clean up."""
    sys.exit(0)


def main() -> int:
    """Run the program and return its exit status."""
    options = parse()
    signal.signal(signal.SIGTERM, stop)
    options.directory.parent.mkdir(parents=True, exist_ok=True)
    host, _, port = options.http.rpartition(":")
    try:
        with Participant(
            cluster="flags",
            member=options.id,
            members=options.members,
            state=Flags(),
            directory=options.directory,
        ) as flags:
            server = make_server(host, int(port), create_app(flags), threaded=True)
            print(f"{options.id} serves http://{options.http}", flush=True)
            server.serve_forever()
    except KeyboardInterrupt:
        return 0
    except ConsensusError as error:
        sys.stderr.write(f"error {error.code}: {error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
