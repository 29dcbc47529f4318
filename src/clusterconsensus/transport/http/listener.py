"""The released import path of ``clusterconsensus.transport.asgi.listener``."""

from clusterconsensus.transport.asgi.listener import Listener

__all__ = ["Listener"]
