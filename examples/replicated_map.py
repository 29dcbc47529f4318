"""A replicated map of strings, with the same options as the example of the original Go project.

::

    python examples/replicated_map.py -listen 127.0.0.1:9001
    python examples/replicated_map.py -listen 127.0.0.1:9002
    python examples/replicated_map.py -listen 127.0.0.1:9000 -initMaster \\
        -participants 127.0.0.1:9001,127.0.0.1:9002

One node bootstraps the cluster and adds the others. At every interval, each node submits a change
and reports whether the master is up; every fifth time it prints the map. Kill any node, and the
others continue. Restart it with the same command, and it loads its journal (``-directory``) and
catches up.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import logging
import re
import signal
import sys
from pathlib import Path

from clusterconsensus import (
    ConsensusError,
    Context,
    DirectoryNotEmptyError,
    Member,
    Participant,
    Readable,
    make_transport,
    transports,
)

KEPT = 10
"""How many of its latest keys each node keeps in the map."""


class Map:
    """The replicated state. A change is ``[key, value]``; the value None removes the key."""

    def __init__(self) -> None:
        self.strings: dict[str, str] = {}

    def apply(self, change: tuple[str, str | None], context: Context) -> None:
        key, value = change
        if value is None:
            self.strings.pop(key, None)
        else:
            self.strings[key] = value

    def snapshot(self) -> bytes:
        return json.dumps(self.strings).encode()

    def install(self, snapshot: Readable) -> None:
        self.strings = json.loads(snapshot.read())


def member_at(address: str) -> Member:
    """Return the member at an address, with an id derived from that address."""
    return Member(re.sub(r"[^A-Za-z0-9.]+", "-", address).strip("-"), address)


async def add(strings: Participant[Map], address: str) -> None:
    """Add another node, retrying until it has started.

    Raises:
        ConsensusError: the cluster refused to add the node.
    """
    while True:
        try:
            await strings.add_participant(member_at(address))
        except ConsensusError as error:
            if not error.retryable:
                raise
            logging.info("waiting for %s: %s", address, error)
        else:
            logging.info("%s has joined", address)
            return


async def bootstrap(strings: Participant[Map], others: list[str]) -> None:
    """Bootstrap the cluster unless it already exists, and add the other nodes."""
    with contextlib.suppress(DirectoryNotEmptyError):
        await strings.init_master()
    await asyncio.gather(*(add(strings, address) for address in others))


async def change(strings: Participant[Map], interval: float) -> None:
    """Submit a change and log the cluster's status at every interval."""
    name = strings.member.id
    for number in itertools.count():
        await asyncio.sleep(interval)
        try:
            await strings.submit_all(
                [[f"{name}/{number}", f"value {number}"], [f"{name}/{number - KEPT}", None]]
            )
            seconds = await strings.ping_master()
        except ConsensusError as error:
            logging.info("the master is not up: %s", error)
            continue
        logging.info("the master %s is up: %.1f ms", strings.current_master, seconds * 1e3)
        if number % 5 == 0:
            copy = await strings.read(lambda state: dict(state.strings), consistency="local")
            logging.info("master: %s, %d strings: %s", strings.is_master, len(copy), copy)


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description="A node of a replicated map of strings.")
    parser.add_argument("-listen", default="localhost:9000", metavar="HOST:PORT")
    parser.add_argument("-cluster", default="cluster1", metavar="NAME")
    parser.add_argument(
        "-participants",
        default="",
        metavar="ADDRESS,...",
        help="with -initMaster: where the other nodes listen",
    )
    parser.add_argument(
        "-initMaster", action="store_true", help="bootstrap the cluster, then add the other nodes"
    )
    parser.add_argument("-interval", type=float, default=2.0, metavar="SECONDS")
    parser.add_argument("-transport", choices=list(transports()), default="tcp")
    parser.add_argument(
        "-directory", type=Path, help="data directory (default var/CLUSTER-ADDRESS)"
    )
    options = parser.parse_args(arguments)
    options.participants = [address for address in options.participants.split(",") if address]
    if options.participants and not options.initMaster:
        parser.error("-participants is for the node with -initMaster, which adds them")
    return options


async def serve(options: argparse.Namespace) -> None:
    """Run a member until an error, SIGTERM or Ctrl-C stops it."""
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    member = member_at(options.listen)
    directory = options.directory or Path("var") / f"{options.cluster}-{member.id}"
    directory.parent.mkdir(parents=True, exist_ok=True)
    async with Participant(
        cluster=options.cluster,
        member=member,
        state=Map(),
        directory=directory,
        transport=make_transport(options.transport, member.address),
    ) as strings:
        logging.info("%s listens", member)
        todo = [strings.wait_closed(), change(strings, options.interval)]
        if options.initMaster:
            todo.append(bootstrap(strings, options.participants))
        await asyncio.gather(*todo)


def main() -> int:
    """Run the program and return its exit status."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s", stream=sys.stdout)
    logging.getLogger("clusterconsensus").setLevel(logging.WARNING)
    try:
        asyncio.run(serve(parse()))
    except ConsensusError as error:
        logging.error("ended: %s", error)
        return 1
    except asyncio.CancelledError, KeyboardInterrupt:
        return 0
    return 0


if __name__ == "__main__":
    sys.exit(main())
