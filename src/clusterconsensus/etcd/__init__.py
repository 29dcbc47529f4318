"""etcd's v3 API in front of a store. Needs the extra ``etcd``.

``front`` accepts connections. ``grpc`` (on ``http2``) and ``gateway`` (JSON) turn them into the
calls of ``dispatch``. ``methods`` maps each call to a handler in one of the service modules, which
reach the store through ``backend``. ``responses`` and ``budget`` bound the time and memory that
large responses take.
"""

from clusterconsensus.etcd.front import EtcdFront

__all__ = ["EtcdFront"]
