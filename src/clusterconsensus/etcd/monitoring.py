"""The paths that clients, load balancers and Prometheus poll, and the gRPC health service."""

import asyncio
from collections.abc import AsyncIterator

from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route, Router

from clusterconsensus.admin import probes
from clusterconsensus.admin.listener import load_metrics, metrics_response, probe_response
from clusterconsensus.calls import Permission
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.errors import Code, EtcdError
from clusterconsensus.etcd.maintenance import CLUSTER_VERSION, VERSION
from clusterconsensus.etcd.schema import messages


class Monitoring:
    """``/version``, ``/health``, ``/livez``, ``/readyz`` and ``/metrics``."""

    def __init__(self, backend: Backend) -> None:
        load_metrics()  # the first request may come after a deploy has replaced the files
        self._backend = backend
        self._participant = backend.store.participant
        self.readiness = probes.Readiness([self._participant])
        self.app = Router(
            [
                Route("/version", self._version),
                Route("/health", self._health),
                Route("/livez", self._livez),
                Route("/readyz", self._readyz),
                Route("/metrics", self._metrics),
            ]
        )

    async def _version(self, request: Request) -> Response:
        return JSONResponse({"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION})

    async def _health(self, request: Request) -> Response:
        query, reason = request.query_params, ""
        try:
            if self._backend.is_out_of_space() and "NOSPACE" not in query.getlist("exclude"):
                reason = "ALARM NOSPACE"
            elif not self._participant.has_master and query.get("serializable") != "true":
                reason = "RAFT NO LEADER"
        except EtcdError as error:
            reason = error.message
        content = {"health": "false" if reason else "true", "reason": reason}
        return JSONResponse(content, 503 if reason else 200)

    async def _livez(self, request: Request) -> Response:
        return probe_response(probes.alive([self._participant]))

    async def _readyz(self, request: Request) -> Response:
        return probe_response(await self.readiness.why_not())

    async def _metrics(self, request: Request) -> Response:
        request.state.peer.identity.require(frozenset({Permission.READ}))
        return metrics_response([self._participant], request)


async def check_health(request: messages.HealthCheckRequest) -> messages.HealthCheckResponse:
    """Report that the port is serving. As in etcd, this does not depend on a leader."""
    if request.service:
        raise EtcdError(Code.NOT_FOUND, "unknown service")
    return messages.HealthCheckResponse(status="SERVING")


async def watch_health(
    request: messages.HealthCheckRequest,
) -> AsyncIterator[messages.HealthCheckResponse]:
    """Report the status once, and keep the stream open for as long as the port serves."""
    yield messages.HealthCheckResponse(status="SERVICE_UNKNOWN" if request.service else "SERVING")
    await asyncio.Event().wait()
