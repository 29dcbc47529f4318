"""Validation and encoding of changes before they are submitted."""

import asyncio
import reprlib
from collections.abc import Callable, Sequence
from typing import Any

from clusterconsensus.codec import MAX_NESTING, MsgpackCodec, NestingError, check_nesting
from clusterconsensus.errors import ConsensusError, InvalidChangeError
from clusterconsensus.feature_levels import OLDEST_MEMBER_LEVEL
from clusterconsensus.machine.base import reason_of
from clusterconsensus.runtime.driver import Driver
from clusterconsensus.runtime.kinds import kind_of
from clusterconsensus.state import Codec, State, hooks_of, is_built_in
from clusterconsensus.util.clean_context import warn_of_decimal_settings

_repr = reprlib.Repr()
"""Produces a bounded ``repr`` of a change for error messages."""
_repr.maxlist = _repr.maxtuple = _repr.maxdict = 20
_repr.maxstring = _repr.maxother = 150

CHANGE_OVERHEAD_BYTES = 5
"""The framing overhead that is counted for each change in a batch."""

DECIMAL_CHECKS = 3
"""The number of changes at which the caller's settings are checked again."""


class LevelTooLowError(Exception):
    """A refusal that depends on the feature level. It is not final; see ``encode_when_known``."""

    def __init__(self, refusal: ConsensusError) -> None:
        self.refusal = refusal


async def encode_when_known[EncodedT](
    serving: Callable[[], Driver], encode: Callable[[], EncodedT], timeout: float | None
) -> tuple[EncodedT, float]:
    """Encode again once the feature level is known. Also return the rest of the timeout.

    On old data, the level rises only when the last member has started, so that is awaited too.

    Raises:
        ConsensusError: the state's refusal, if the level is indeed too low.
        NotAppliedError: timed out, or the member has stopped.
    """
    driver = serving()
    left = await driver.reads.confirm_level(timeout)
    deadline = driver.clock() + left
    while True:
        may_rise = serving().membership.feature_level() < OLDEST_MEMBER_LEVEL
        try:
            return encode(), left
        except LevelTooLowError as error:
            refusal = error.refusal
        if not (may_rise and left):
            break
        await asyncio.sleep(min(left, driver.parts.settings.heartbeat_seconds))
        left = max(0.0, deadline - driver.clock())
    if names := ", ".join(map(repr, driver.membership.level_held_by())):
        refusal = type(refusal)(f"{refusal}: upgrade and start, or else remove, {names}")
    raise refusal from None


class ChangeEncoder:
    """An encoder that raises ``InvalidChangeError`` for changes that must not reach the log.

    It raises ``LevelTooLowError`` for those that need a higher feature level than is known.

    Arguments:
        state: The state machine. A store or a ``Machine`` adds its own checks.
        codec: Encodes and decodes changes.
        max_bytes: The size limit of one change or batch.
        feature_level: Returns the feature level that all members support.
    """

    def __init__(
        self, state: State, codec: Codec, max_bytes: int, feature_level: Callable[[], int]
    ) -> None:
        self._kind = kind_of(state)
        self._codec = codec
        self._state_class = type(state)
        self._decimal_checks = 0 if is_built_in(state) else DECIMAL_CHECKS
        if self._decimal_checks:
            warn_of_decimal_settings(self._state_class)
        self._max_bytes = max_bytes
        self._feature_level = feature_level
        self._admit = self._kind.admission()
        self._screen = self._kind.screen(codec)
        self._shallow_types = hooks_of(state).shallow_changes
        # A hook may have modified a decoded change, and another codec may share it.
        self._may_reuse_decoded = self._admit is None and type(codec) is MsgpackCodec
        # Each MessagePack container takes a byte, so short changes cannot be nested too deeply.
        self._shallow_bytes = MAX_NESTING if type(self._codec) is MsgpackCodec else 0

    def encode(self, change: Any, what: str, *, may_attach: bool = True) -> bytes:
        """Validate and encode one change.

        Arguments:
            what: Names the change in error messages.
            may_attach: Whether there is room to attach defaults to a call of a ``Machine``.
        """
        if self._decimal_checks:
            self._decimal_checks -= 1
            warn_of_decimal_settings(self._state_class)
        try:
            data = self._codec.encode_change(change)
        except Exception as error:
            raise InvalidChangeError(
                f"{what} cannot be encoded: {reason_of(error)}: {_shortened(change)}"
            ) from error
        if len(data) > self._max_bytes and not self._fits_without_unset(change):
            raise InvalidChangeError(
                f"{what} has {len(data)} bytes encoded; max_change_bytes is "
                f"{self._max_bytes}: {_shortened(change)}"
            )
        try:
            decoded = self._codec.decode_change(data)
        except Exception as error:
            # An undecodable change in the log would stop every member permanently.
            raise InvalidChangeError(
                f"{what} can be encoded but not decoded again: {reason_of(error)}: "
                f"{_shortened(change)}"
            ) from error
        if self._admit is not None:
            try:
                self._admit(decoded, self._feature_level())
            except ConsensusError as refusal:
                raise LevelTooLowError(refusal) from None
        if type(decoded) not in self._shallow_types and len(data) > self._shallow_bytes:
            try:
                check_nesting(decoded)
            except (NestingError, MemoryError) as error:
                raise InvalidChangeError(
                    f"{what}: {reason_of(error)}: {_shortened(change)}"
                ) from error
        if self._screen is not None:
            if not (self._may_reuse_decoded and type(decoded) is list):
                decoded = None  # a large call is held in one decoded form at a time
            room = self._max_bytes if may_attach else 0
            data = self._screen(data, room, decoded)
            if len(data) > self._max_bytes:
                raise InvalidChangeError(
                    f"{what} has {len(data)} bytes encoded with its defaults; max_change_bytes is "
                    f"{self._max_bytes}: {_shortened(change)}"
                )
        return data

    def _fits_without_unset(self, change: Any) -> bool:
        """Return whether a call fits without its list of unset fields, which can be compressed."""
        bare = self._kind.without_notes(change)
        return bare is not None and len(self._codec.encode_change(bare)) <= self._max_bytes

    def encode_batch(
        self, changes: Sequence[Any], *, may_attach: bool = True
    ) -> tuple[list[bytes], int]:
        """Validate and encode an atomic batch, and return it with its size in bytes."""
        data = [
            self.encode(change, f"change {index} of the batch", may_attach=may_attach)
            for index, change in enumerate(changes)
        ]
        # Count the framing too, or many small changes could exceed the message size limit.
        size = sum(map(len, data)) + CHANGE_OVERHEAD_BYTES * len(data)
        if size > self._max_bytes:
            if may_attach and self._kind.has_typed_calls:
                return self.encode_batch(changes, may_attach=False)
            raise InvalidChangeError(
                f"the batch of {len(data)} changes has {size} bytes encoded; max_change_bytes is "
                f"{self._max_bytes}"
            )
        return data, size


def _shortened(value: object) -> str:
    try:
        text = _repr.repr(value)
    except Exception as error:
        text = f"a {type(value).__name__} whose repr raises {type(error).__name__}"
    return text if len(text) <= 200 else text[:200] + "…"
