"""How changes and results become bytes, and back: the default codec, and the limits of any.

What one member encodes every other must decode, whatever Python it runs on and however deep its
stack is at that moment. So there is a limit of the library's own on nesting, far below that of any
interpreter (``nesting``). And members compare the bytes of their results (R9), so equal results
have
equal bytes in every process (``canonical``).
"""

from clusterconsensus.codec.canonical import result_encoder
from clusterconsensus.codec.msgpack import MsgpackCodec
from clusterconsensus.codec.nesting import MAX_NESTING, NestingError, check_nesting

__all__ = ["MAX_NESTING", "MsgpackCodec", "NestingError", "check_nesting", "result_encoder"]
