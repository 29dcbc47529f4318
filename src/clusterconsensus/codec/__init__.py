"""The default codec for changes and results, and the limits that apply to every codec.

Every member must be able to decode what another encodes, regardless of its Python version and stack
depth. The library therefore has its own nesting limit, far below that of any interpreter
(``nesting``). Members compare the bytes of their results, so equal results must have equal bytes in
every process (``canonical``).
"""

from clusterconsensus.codec.msgpack import MsgpackCodec, result_encoder
from clusterconsensus.codec.nesting import MAX_NESTING, NestingError, check_nesting

__all__ = ["MAX_NESTING", "MsgpackCodec", "NestingError", "check_nesting", "result_encoder"]
