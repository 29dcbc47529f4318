"""Mutate valid inputs. Most bytes stay unchanged, so that the input reaches deep into a decoder."""

from collections.abc import Sequence
from random import Random

from clusterconsensus import Settings

MOST_EDITS = 4
MOST_BYTES = 4_000
"""The maximum size of a mutated input."""

NO_SNAPSHOTS = Settings(snapshot_replay_seconds=3600)
"""The settings of a target's store. Its snapshot thread would verify each snapshot with a buffer of
1 MiB, which counts towards the memory of whichever input runs at that time."""

HARD = (
    b"\x00",
    b"\x7f",
    b"\xff",
    b"\xff" * 2,
    b"\xff" * 4,
    b"\x7f" + b"\xff" * 7,
    b"\xff" * 8,
    b"\xcf" + b"\xff" * 8,  # MessagePack: 2**64 - 1
    b"\xcb\x7f\xf8" + bytes(6),  # not a number
    b"\xdd" + b"\xff" * 4,  # an array of four thousand million items
    b"\xdf" + b"\xff" * 4,  # a map of as many
    b"\xc6" + b"\xff" * 4,  # bytes
    b"\xdb" + b"\xff" * 4,  # text
    b"\xa2\xff\xfe",  # text that is none
    b"\x91" * 2_000,  # arrays in arrays
    b"\x81\xa1x" * 700,  # maps in maps
    b"[" * 2_000,
    b'{"a":' * 400,
    b"1e999",
    b'"\\ud800"',
    b"\r\n",
    b"Content-Length: 99999999999999999999\r\n",
    b"Transfer-Encoding: chunked\r\n",
)
"""Values that often break parsers."""


def mutated(samples: Sequence[bytes], random: Random) -> bytes:
    """One of the samples with a few faults."""
    data = bytearray(random.choice(samples))
    for _ in range(random.randint(1, MOST_EDITS)):
        at = random.randint(0, len(data))
        end = min(len(data), at + random.randint(0, 20))
        match random.randrange(8):
            case 0 if data:
                data[min(at, len(data) - 1)] ^= 1 << random.randrange(8)
            case 1:
                data[at:end] = random.choice(HARD)
            case 2:
                data[at:at] = random.choice(HARD)
            case 3:
                del data[at:end]
            case 4:
                del data[at:]
            case 5:
                data[at:at] = data[at:end] * random.randint(1, 20)
            case 6:
                data[at:end] = random.randbytes(random.randint(1, 8))
            case _:
                other = random.choice(samples)
                data[at:] = other[min(at, len(other)) :]
        del data[MOST_BYTES:]
    return bytes(data)
