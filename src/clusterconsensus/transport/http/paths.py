"""The released import path of ``clusterconsensus.transport.paths``."""

from clusterconsensus.transport.paths import *  # noqa: F403
