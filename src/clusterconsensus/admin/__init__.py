"""``Admin``: an HTTP listener for those who look after a member, in the process of the member.

``history`` keeps the last minutes, ``probes`` answers Kubernetes, ``event_stream`` is the stream
that
the page (``page/``) and the commands live on, ``relay`` gets those of the other members for it,
``listener`` ties them together. Needs ``pip install 'clusterconsensus[http]'``, and
``[prometheus]`` for its metrics.
"""

from clusterconsensus.admin.listener import Admin

__all__ = ["Admin"]
