"""The gRPC transport, for members and for clients in any language.

- ``members.proto``, ``clients.proto``: the documented services; ``*_pb2*`` is generated;
- ``conversion``: converts protocol messages to and from protocol buffers;
- ``batches``: encodes and decodes batches of messages;
- ``outgoing``, ``incoming``: the sending and receiving sides; ``probe``: liveness checks;
- ``member_calls``, ``client_service``: request-response calls;
- ``server``, ``transport``: the server and the public class.

Needs the extra ``grpc``. Nothing here is imported by ``import clusterconsensus``.
"""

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
