"""Settings and steps that several tests of a single replica share."""

from clusterconsensus.consensus import effects
from clusterconsensus.consensus.messages import Accepted, Group
from clusterconsensus.consensus.sessions import encode_requests
from clusterconsensus.consensus.types import Ballot
from clusterconsensus.settings import Settings
from tests.consensus.one import B, One

SECOND = Ballot(2, B)
CHUNK = 100
LIMITS = Settings(keep_log_entries=0, chunk_bytes=CHUNK, catch_up_bytes_per_second=1_000)


def piece(offset: int, size: int = CHUNK) -> bytes:
    """Return the chunk at this offset of the fake snapshot file."""
    return bytes((offset + place) % 251 for place in range(size))


def group(number: int = 1, size: int = 10) -> Group:
    return Group(1, 1, number, 1, encode_requests([b"x" * size]))


def led(settings: Settings | None = None) -> One:
    one = One(settings=settings)
    one.lead()
    return one


def ack(one: One, match: int, number: int = 1) -> list[effects.Effect]:
    return one.receive(B, Accepted(one.ballot, match, number, 0, 0))
