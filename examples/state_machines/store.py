"""An interactive key-value store on a custom state machine. For ``Store``, see ``apple_shop.py``.

::

    MEMBERS=a=127.0.0.1:7001,b=127.0.0.1:7002,c=127.0.0.1:7003
    python examples/state_machines/store.py --id a --members $MEMBERS --directory ~/demo/a
    python examples/state_machines/store.py --id b --members $MEMBERS --directory ~/demo/b
    python examples/state_machines/store.py --id c --members $MEMBERS --directory ~/demo/c

The member reads one command per line from standard input, and prints one line in response.
``store_commands.py`` lists the commands, and ``docs/operating/maintenance.md`` explains when to use
them. ``--members``, ``--found`` and ``--join`` determine how an *empty* directory gets its cluster.
Later starts rejoin that cluster, so the command line can stay the same. End of input, ``quit``,
SIGTERM and SIGINT stop the member cleanly.

Exit status: 0 after a clean stop, 1 after an error, 2 for invalid options.
"""

import argparse
import asyncio
import contextlib
import logging
import os
import signal
import sys
import threading
from concurrent.futures import CancelledError
from pathlib import Path

import msgspec
from store_commands import Commands
from store_state import Store

from clusterconsensus import (
    ConsensusError,
    DirectoryNotEmptyError,
    Member,
    Participant,
    Settings,
    SettingsError,
    TcpTransport,
    Tls,
)

LINES = 64
"""The maximum number of queued commands. Reading pauses while the queue is full."""


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description="A member of a replicated key-value store.")
    parser.add_argument("--id", required=True, help="this member's id: a short name of your choice")
    parser.add_argument(
        "--listen",
        metavar="HOST:PORT",
        help="address to listen on; without --members, also the address that the others use",
    )
    parser.add_argument(
        "--directory", required=True, help="directory for the journal and snapshots"
    )
    parser.add_argument(
        "--admin",
        metavar="HOST:PORT",
        help="address of the admin listener; needs the extra 'http'",
    )
    parser.add_argument(
        "--cluster", default="shop", metavar="NAME", help="cluster name (default shop)"
    )
    how = parser.add_mutually_exclusive_group()
    how.add_argument(
        "--members",
        type=addresses,
        metavar="ID=HOST:PORT,...",
        help="all members; members with the same list form a cluster automatically",
    )
    how.add_argument(
        "--found", action="store_true", help="bootstrap a new cluster if the directory is empty"
    )
    how.add_argument(
        "--join",
        metavar="HOST:PORT",
        help="join the cluster at this address if the directory is empty",
    )
    parser.add_argument(
        "--learner", action="store_true", help="with --join: join as a non-voting member"
    )
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="SETTING=VALUE",
        help="change a setting, such as lease_reads=true; may be repeated",
    )
    parser.add_argument(
        "--certs",
        metavar="DIRECTORY",
        help="directory with authority.pem, member-ID.pem and member-ID.key (see "
        "clusterconsensus certs); without it, only loopback addresses are allowed",
    )
    parser.add_argument(
        "--log", default="WARNING", metavar="LEVEL", help="log level (default WARNING)"
    )
    options = parser.parse_args(arguments)
    if options.members and options.id not in options.members:
        parser.error(f"argument --members: {options.id} is not among them")
    if not options.listen:
        if not options.members:
            parser.error("one of the arguments --listen --members is required")
        options.listen = options.members[options.id]
    return options


def addresses(text: str) -> dict[str, str]:
    """Parse a member list such as ``a=HOST:PORT,b=HOST:PORT``."""
    return {name: address for name, _, address in (each.partition("=") for each in text.split(","))}


def settings_of(texts: list[str]) -> Settings:
    """Parse settings from ``name=value`` strings.

    Raises:
        SettingsError: a name is unknown, or a value has the wrong type.
    """
    fields: dict[str, str] = {}
    for text in texts:
        name, separator, value = text.partition("=")
        if not separator or name not in Settings.__struct_fields__:
            raise SettingsError(f"no such setting: {text!r}")
        fields[name] = value
    try:
        return msgspec.convert(fields, Settings, strict=False)
    except msgspec.ValidationError as error:
        raise SettingsError(str(error)) from error


def report(line: str) -> None:
    """Print and flush one line. A closed output is ignored; the program runs until its input
    ends.
    """
    with contextlib.suppress(BrokenPipeError):
        print(line.replace("\n", " "), flush=True)


def tls_of(options: argparse.Namespace) -> Tls | None:
    """Return the TLS configuration, or None without ``--certs``."""
    if options.certs is None:
        return None
    directory = Path(options.certs)
    return Tls(
        certificate=directory / f"member-{options.id}.pem",
        key=directory / f"member-{options.id}.key",
        authority=directory / "authority.pem",
    )


def read_lines(queue: asyncio.Queue[str | None]) -> None:
    """Put each line of standard input into a queue, followed by None.

    A thread does the reading, because an event loop cannot wait for a regular file. It uses
    ``os.read``, because a thread that is blocked in ``sys.stdin`` disrupts interpreter shutdown.
    """
    loop = asyncio.get_running_loop()

    def put(line: str | None) -> None:
        putting = queue.put(line)
        try:
            asyncio.run_coroutine_threadsafe(
                putting, loop
            ).result()  # waits while the queue is full
        except RuntimeError, CancelledError:
            putting.close()  # the loop has ended

    def read() -> None:
        rest = b""
        while data := os.read(0, 65536):
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                put(line.decode(errors="replace"))
        put(rest.decode(errors="replace"))
        put(None)

    threading.Thread(target=read, daemon=True).start()


def admin_of(
    store: Participant[Store], address: str | None, tls: Tls | None
) -> contextlib.AbstractAsyncContextManager[object]:
    """Return an admin listener, or a no-op context manager if no address is given."""
    if address is None:
        return contextlib.nullcontext()
    from clusterconsensus.admin import Admin

    return Admin(store, address=address, tls=tls)


async def enter_cluster(store: Participant[Store], options: argparse.Namespace) -> None:
    """Bootstrap or join a cluster if the directory is empty, and then wait until cancelled.

    Raises:
        ConsensusError: an attempt failed with an error that is not retryable.
    """
    if options.found:
        with contextlib.suppress(DirectoryNotEmptyError):  # the cluster already exists
            await store.init_master()
            report("founded")
    elif options.join and not store.status().cluster_id:
        while True:
            try:
                await store.join(options.join, learner=options.learner)
            except ConsensusError as error:
                if not error.retryable:
                    raise
                report(f"error {error.code}: {error}")
            else:
                report("joined")
                break
    await asyncio.Event().wait()


async def execute(store: Participant[Store], queue: asyncio.Queue[str | None]) -> None:
    """Execute commands in order until ``quit`` or the end of the input."""
    commands = Commands(store, report)
    try:
        while (line := await queue.get()) is not None:
            if not await commands.execute(line):
                return
    finally:
        commands.close()


async def serve(options: argparse.Namespace) -> None:
    """Run the member until it is stopped or fails.

    Raises:
        ConsensusError: the member failed to start, or an error stopped it.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, asyncio.current_task().cancel)
    settings = settings_of(options.set)
    Path(options.directory).parent.mkdir(parents=True, exist_ok=True)
    queue: asyncio.Queue[str | None] = asyncio.Queue(LINES)
    store = Participant(
        cluster=options.cluster,
        member=options.id if options.members else Member(options.id, options.listen),
        members=options.members,
        state=Store(),
        directory=options.directory,
        transport=TcpTransport(options.listen, tls=tls_of(options), settings=settings),
        settings=settings,
    )
    async with admin_of(store, options.admin, tls_of(options)), store:
        report(f"{options.id} listens on {options.listen}")

        read_lines(queue)
        tasks = [
            asyncio.create_task(enter_cluster(store, options)),
            asyncio.create_task(execute(store, queue)),
            asyncio.create_task(store.wait_closed()),
        ]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                await task
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def main() -> int:
    """Run the program and return its exit status."""
    options = parse()
    logging.basicConfig(level=options.log.upper(), format="%(asctime)s %(levelname)s %(message)s")
    try:
        with contextlib.suppress(asyncio.CancelledError):
            asyncio.run(serve(options))
    except ConsensusError as error:
        sys.stderr.write(f"error {error.code}: {error}\n")
        return 2 if isinstance(error, SettingsError) else 1
    report(f"{options.id} ended")
    return 0


if __name__ == "__main__":
    sys.exit(main())
