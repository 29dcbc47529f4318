"""Runs a command for as long as a lease is valid; the parent's side of ``supervisor``."""

import asyncio
import contextlib
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence

from clusterconsensus.cli import supervisor
from clusterconsensus.store.caller.acquisition import Acquisition
from clusterconsensus.store.model.errors import LeaseLostError
from clusterconsensus.util import process_tree
from clusterconsensus.util.executables import StartError, check_command

MAX_DEFAULT_GRACE_SECONDS = 5.0
UPDATE_SECONDS = 0.1
"""How often the lease is checked for a renewal to pass on."""


async def run_supervised(
    program: Sequence[str],
    environment: Mapping[str, str],
    lease: Acquisition,
    grace: float | None = None,
) -> int:
    """Run a command and return its exit status, as a shell reports it.

    Arguments:
        program: The command and its arguments.
        environment: Its environment variables.
        lease: The command and its descendants are killed before this lease can expire.
        grace: Seconds between SIGTERM and SIGKILL; by default a quarter of the TTL, at most 5.

    Raises:
        LeaseLostError: the command was stopped because the lease was not renewed in time.
        StartError: the command could not be started.

    **Cancellation** stops the command and waits until its descendants are gone.
    """
    if grace is None:
        grace = min(MAX_DEFAULT_GRACE_SECONDS, lease.ttl / 4)
    margin = min(0.25, lease.ttl / 20)  # for SIGKILL to take effect
    lease.renew_earlier((grace + margin) / lease.ttl)
    channel, other_end = socket.socketpair()
    channel.setblocking(False)
    other_end.set_inheritable(True)

    def deadline() -> float:
        return supervisor.now() + lease.seconds_left - margin

    def send(instruction: str) -> None:
        with contextlib.suppress(OSError):  # the supervisor has exited
            channel.send(f"{instruction}\n".encode())

    async def supervise() -> int:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-I", "-S", supervisor.__file__),
            *map(str, (other_end.fileno(), grace, deadline())),
            *program,
            env=environment,
            close_fds=False,  # the files that the shell has passed are meant for the command
        )
        return await process.wait()

    with channel, other_end, _forwarding_signals(send), _adopting_orphans() as orphans:
        running = asyncio.create_task(supervise())
        sent = 0.0
        try:
            while not running.done():
                if (until := deadline()) > sent + margin / 2 and lease.alive:
                    send(f"until {(sent := until)}")
                await asyncio.wait([running], timeout=UPDATE_SECONDS)
        finally:
            if not running.done():
                send("lost")
            status = await asyncio.shield(running)
            if status < 0:  # the supervisor was killed
                orphans.kill()
        with contextlib.suppress(BlockingIOError):
            match channel.recv(32).split():
                case [b"lost"]:
                    raise LeaseLostError(f"lease {lease.id:x} was not renewed in time")
                case [b"unstarted", number]:
                    check_command(program[0])  # its errors are more precise
                    reason = os.strerror(int(number))
                    raise StartError(f"failed to run {program[0]!r}: {reason}", status)
        return status if status >= 0 else 128 - status


@contextlib.contextmanager
def _forwarding_signals(send: Callable[[str], None]) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    instructions = {
        signal.SIGTERM: "terminate",
        signal.SIGHUP: "terminate",
        signal.SIGINT: "interrupted",  # the terminal sends these two to the command as well
        signal.SIGQUIT: "interrupted",
    }
    with contextlib.ExitStack() as handlers:
        for number, instruction in instructions.items():
            if signal.getsignal(number) != signal.SIG_IGN:
                loop.add_signal_handler(number, send, instruction)
                handlers.callback(loop.remove_signal_handler, number)
        yield


@contextlib.contextmanager
def _adopting_orphans() -> Iterator[process_tree.ProcessTree]:
    """Inherit the command's processes if the supervisor is killed."""
    tree = process_tree.ProcessTree(excluded=process_tree.ProcessTree().scan())
    process_tree.prctl(process_tree.PR_SET_CHILD_SUBREAPER, 1)
    try:
        yield tree
    finally:
        process_tree.prctl(process_tree.PR_SET_CHILD_SUBREAPER, 0)
