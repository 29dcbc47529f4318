"""Fencing tokens: numbers that only grow, even across a restore (R11).

``Context.token`` counts changes. The counter is replicated state, so it runs only from the feature
level at which every member keeps it in its snapshots. Below that level, a token is derived from the
position of the change, which is never lower than the counter would be.

A restored cluster continues a log whose end is lost, so it would issue the same numbers again. Its
RESTORE entry therefore holds a *floor*, and all later tokens and values of ``Context.sequence`` are
above it. The log's own sequences stay contiguous.
"""

import msgspec

from clusterconsensus.feature_levels import COUNTER_LEVEL

INDEX_BITS = 20
"""Bits for the index of a change, in a token that is derived from its position."""

MAX_FLOOR = 2**62
"""The highest floor. It leaves half of the signed 64-bit range for later tokens."""

encode_floor = msgspec.msgpack.Encoder().encode
decode_floor = msgspec.msgpack.Decoder(int).decode


class Tokens(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The token state between two log entries.

    Arguments:
        counter: The next token, or 0 while tokens are derived from positions.
        sequence_offset: ``Context.sequence`` minus the sequence in the log; 0 until a restore.
    """

    counter: int = 0
    sequence_offset: int = 0

    def first(self, seq: int, level: int) -> int:
        """Return the token of the first change in entry ``seq``, applied at a feature level."""
        if self.counter and (level >= COUNTER_LEVEL or self.sequence_offset):
            return self.counter
        return seq << INDEX_BITS

    def after_changes(self, next_token: int, level: int) -> Tokens:
        """Return the state after an entry that used the tokens below ``next_token``."""
        if level >= COUNTER_LEVEL or self.sequence_offset:
            return Tokens(next_token, self.sequence_offset)
        return NO_TOKENS

    def after_restore(self, seq: int, floor: int) -> Tokens:
        """Return the state after the RESTORE entry ``seq``. A low floor lowers nothing."""
        counter = max(self.first(seq, COUNTER_LEVEL), floor + 1)
        return Tokens(counter, max(self.sequence_offset, floor - seq, 1))


NO_TOKENS = Tokens()
"""The state before the first change, and in snapshots of earlier versions."""
