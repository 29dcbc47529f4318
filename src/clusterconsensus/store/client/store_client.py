"""``StoreClient``: a store for programs that are not members of its cluster."""

from clusterconsensus.store.base_store import BaseStore
from clusterconsensus.store.client.line_client import LineClient


class StoreClient(LineClient, BaseStore):
    """The methods and recipes of a ``Store``, at any of its members.

    ::

        async with StoreClient(["10.0.0.1:8001", "10.0.0.2:8001"]) as store:
            async with store.lock("nightly-import"):
                ...

    Concurrent calls are batched, and all watches share one connection. The client leaves a member
    that is down, frozen, partitioned or removed. In a forked child it starts afresh: the parent
    keeps its session, leases and watches.

    Arguments:
        addresses: The HTTP addresses of one or more members: ``"host:port"``,
            ``"http://host:port"``, ``"https://host:port"`` or ``"unix:/path"``. One string may
            list several network addresses, separated by commas.
        cluster: The cluster's name.
        tls: This program's certificate and the CA that it trusts; None for plain HTTP.
        timeout: The default timeout of a call, in seconds.
        name: A name for the session, as for ``Client``. Several clients may have the same.
        cluster_id: The id that the cluster must have; by default the first one seen. Calls and
            watches raise ``WrongClusterError`` if only members of another cluster respond.

    Raises:
        TransportError: an address or a file of ``tls`` cannot be used.
    """
