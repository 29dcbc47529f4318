"""``Admin``: an HTTP listener for operators, which runs in a member's process.

``listener`` defines the routes. ``history`` records the last minutes, ``probes`` serves health
checks, and ``store_view`` lists a store's contents. ``event_stream`` feeds the web page (``page/``)
and the commands, and ``relay`` adds the streams of the other members to it.

Needs ``pip install 'clusterconsensus[http]'``, and ``[prometheus]`` for metrics.
"""

from clusterconsensus.transport.extras import needs_extra

try:
    from clusterconsensus.admin.listener import Admin
except ModuleNotFoundError as missing:
    raise needs_extra(__name__, missing) from None

__all__ = ["Admin"]
