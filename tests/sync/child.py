"""Two misbehaving programs: one forks while a participant runs, and one exits without closing it.

``python -m tests.sync.child forks|ends DIRECTORY ADDRESS ADDRESS``
"""

import os
import signal
import socket
import stat
import sys
from pathlib import Path

from clusterconsensus import ConsensusError, Member, TcpTransport
from clusterconsensus.sync import Participant
from tests.participant.helpers import STEADY, Book
from tests.support.resources import descriptors


def make(base: Path, name: str, address: str) -> Participant[Book]:
    return Participant(
        cluster="shop",
        member=Member(name, address),
        state=Book(),
        directory=base / name,
        transport=TcpTransport(address),
        settings=STEADY,
    )


def say(*words: object) -> None:
    """Print a line in one write, because two processes share the output."""
    os.write(1, f"{' '.join(map(str, words))}\n".encode())


def internet_sockets() -> int:
    """Return the number of internet sockets that this process holds."""
    count = 0
    for number, kind, _ in descriptors():
        if kind == stat.S_IFSOCK:
            with socket.socket(fileno=os.dup(number)) as found:
                count += found.family == socket.AF_INET
    return count


def fork(base: Path, participant: Participant[Book], address: str) -> None:
    """The parent is killed; the child tries everything, and lives until its input ends."""
    other = make(base, "b", address)
    other.start()
    participant.add_participant(other.member)
    say("sockets", internet_sockets() > 0)
    own = make(base, "c", "127.0.0.1:0")  # an unstarted object may be used after the fork
    if os.fork():
        try:
            say("parent", participant.submit(["x", 1]))
        except ConsensusError as error:
            say("parent", repr(error))
        os.kill(os.getpid(), signal.SIGKILL)
    for call in (
        lambda: participant.submit(["x", 1]),
        lambda: participant.is_master,
        lambda: participant.state,
        participant.status,
        participant.events,
        participant.start,
    ):
        try:
            say("answered", call())
        except ConsensusError as error:
            say(error.code, "start one after the fork" in str(error))
    participant.close()
    say("sockets", internet_sockets() > 0)
    with own:
        own.init_master()
        say("own", own.submit(["x", 5]))
    say("child")
    sys.stdin.read()


def main() -> None:
    what, directory, *addresses = sys.argv[1:]
    base = Path(directory)
    participant = make(base, "a", addresses[0])
    participant.start()
    participant.init_master()
    say("founded", participant.submit(["x", 1]))
    if what == "forks":
        fork(base, participant, addresses[1])
    say("ends")


if __name__ == "__main__":
    main()
