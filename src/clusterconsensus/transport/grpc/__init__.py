"""Protocol buffers over gRPC: for members, and for clients in any language.

- ``members.proto``, ``clients.proto``: the services, described for people; ``*_pb2*`` is generated;
- ``conversion``: the protocol's messages as protocol buffers, and back;
- ``batches``: how many of them travel together;
- ``outgoing`` and ``incoming``: the sending and the receiving side; ``probe``: who is there at all;
- ``member_calls`` and ``client_service``: calls that are answered;
- ``server``, ``transport``: all of it together.

Needs the extra ``grpc``. Nothing here is imported by ``import clusterconsensus``.
"""

from __future__ import annotations

try:
    from clusterconsensus.transport.grpc.transport import GrpcTransport
except ModuleNotFoundError as missing:
    if str(missing.name).startswith("clusterconsensus"):
        raise
    raise ModuleNotFoundError(
        f"{__name__} needs {missing.name}, which comes with the extra 'grpc': "
        "pip install 'clusterconsensus[grpc]'",
        name=missing.name,
    ) from None

__all__ = ["GrpcTransport"]
