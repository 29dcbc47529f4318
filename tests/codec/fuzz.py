"""Check that the default codec encodes random values identically on every Python version.

``python -m tests.codec.fuzz [COUNT [SEED]]`` prints a digest of the encoded bytes. The digest must
not depend on the Python version, the machine or the process.
"""

import hashlib
import logging
import sys
from random import Random

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.codec.deep_decode import decode_nested
from tests.codec.values import Maker


def digest(count: int, seed: int) -> str:
    """Encode and check random values, and return the digest of their bytes."""
    codec = MsgpackCodec()
    found = hashlib.sha256()
    for number in range(count):
        value = Maker(Random(f"{seed} {number}")).value()
        where = f"value {number} of seed {seed}: {value!r}"[:500]
        data = codec.encode_canonical_result(value)
        other = Maker(Random(f"{seed} {number}"), backwards=True).value()
        assert codec.encode_canonical_result(other) == data, where
        arrives = codec.decode_change(codec.encode_change(value))
        assert len(repr(arrives)) == len(repr(codec.decode_result(data))), where
        assert repr(decode_nested(data)) == repr(codec.decode_result(data)), where
        found.update(data)
    return found.hexdigest()


if __name__ == "__main__":
    logging.disable()
    numbers = [int(word) for word in sys.argv[1:]]
    print(digest(*(numbers + [20_000, 1][len(numbers) :])))
