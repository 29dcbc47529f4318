"""The etcd port's probes, and its connections before and after their protocol is known."""

import asyncio
from unittest.mock import Mock

import pytest

from clusterconsensus.etcd import listener
from clusterconsensus.etcd.backend import Backend
from clusterconsensus.etcd.http2 import PREFACE, Connection
from clusterconsensus.etcd.monitoring import Monitoring
from tests.store.client.rig import simulate
from tests.support.options import subsets


def connect(connected, certificate=None):
    """Return a new connection of a port that allows two, and its transport."""
    detector = listener._ProtocolDetector(
        lambda transport, is_grpc: Mock(Connection if is_grpc else asyncio.Protocol), connected, 2
    )
    transport = Mock(get_extra_info={"socket": Mock(), "peercert": certificate}.get)
    detector.connection_made(transport)
    return detector, transport


@pytest.mark.parametrize("data", [PREFACE, b"POST /"], ids=["gRPC", "JSON"])
@pytest.mark.parametrize("certificate", [None, {"subject": ()}], ids=["plain", "TLS"])
def test_protocol_gets_every_event_and_only_grpc_with_tls_is_retired(data, certificate):
    async def main(rig):
        detector, transport = connect(set(), certificate)
        detector.data_received(data[:1])
        detector.data_received(data[1:])
        detector.protocol.data_received.assert_called_once_with(data)
        for event in ("pause_writing", "resume_writing", "eof_received"):
            getattr(detector, event)()
            getattr(detector.protocol, event).assert_called_once()
        await asyncio.sleep(2 * listener.CONNECTION_SECONDS + 1)
        detector.close()
        is_retired = data == PREFACE and certificate is not None
        assert transport.abort.called == is_retired
        assert data != PREFACE or detector.protocol.drain.called == is_retired

    simulate(main, seconds=3 * listener.CONNECTION_SECONDS)


def test_silent_connection_is_aborted_above_the_limit_at_a_stop_or_after_a_timeout():
    async def main(rig):
        connected = set()
        detectors, transports = zip(*(connect(connected) for _ in range(3)), strict=True)
        assert [each.abort.called for each in transports] == [False, False, True]
        detectors[1].close()
        assert [each.abort.called for each in transports] == [False, True, True]
        await asyncio.sleep(listener.DETECTION_SECONDS + 1)
        assert transports[0].abort.called

    simulate(main)


def test_member_without_a_majority_is_alive_but_healthy_only_for_serializable_reads():
    async def status_of(app, path, **query):
        text = "&".join(map("=".join, query.items())).encode()
        scope, sent = {"type": "http", "method": "GET", "path": path}, asyncio.Queue()
        await app(scope | {"query_string": text, "headers": []}, None, sent.put)
        return sent.get_nowait()["status"]

    async def main(rig):
        monitoring = Monitoring(Backend((await rig.cluster("ab"))[0]))
        rig.stack.push_async_callback(monitoring.readiness.stop)
        await rig.stop("b")
        await asyncio.sleep(5)
        assert await status_of(monitoring.app, "/livez") == 200
        assert await status_of(monitoring.app, "/readyz") == 503
        for query in subsets({"serializable": "true", "exclude": "NOSPACE"}):
            expected = 200 if "serializable" in query else 503
            assert await status_of(monitoring.app, "/health", **query) == expected

    simulate(main)
