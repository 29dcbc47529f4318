"""Compatibility aliases for names that are defined in ``transport.envelope``."""

from clusterconsensus.transport.envelope import EnvelopeError as LetterError
from clusterconsensus.transport.envelope import Header, opened, packed, sealed

__all__ = ["Header", "LetterError", "opened", "packed", "sealed"]
