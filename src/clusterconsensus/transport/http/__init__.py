"""HTTP and JSON between members: messages that a person can read and send with ``curl``.

``HttpTransport`` needs the extra ``http`` and is imported on first use. ``transport.paths`` has the
paths and headers of the client protocol; the server is in ``transport.asgi``.
"""

lazy from clusterconsensus.transport.http.transport import HttpTransport

__all__ = ["HttpTransport"]
