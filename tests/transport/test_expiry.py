"""Warnings before the certificates of members, clients and the CA expire."""

import asyncio
import gc
import ssl
import time
import weakref
from contextlib import AsyncExitStack, closing, suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import grpc
import pytest
import trustme
from prometheus_client import generate_latest

from clusterconsensus import TcpTransport, Tls, sync
from clusterconsensus.admin import Admin
from clusterconsensus.cli.ca import make_authority
from clusterconsensus.client.connector import ConnectError
from clusterconsensus.client.http import HttpConnector
from clusterconsensus.etcd.front import EtcdFront
from clusterconsensus.monitoring.health import findings
from clusterconsensus.monitoring.prometheus import ParticipantCollector
from clusterconsensus.store import Store, StoreClient
from clusterconsensus.transport import client_certificates, expiry
from clusterconsensus.transport.certificate_files import Validity, periods
from clusterconsensus.transport.client_certificates import (
    MAX_CERTIFICATES,
    MAX_REPORTED,
    ClientCertificates,
)
from clusterconsensus.transport.expiry import ExpiryTimer
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.http import HttpTransport
from tests.harness.ports import Ports
from tests.monitoring.alerts import Alerts
from tests.participant.helpers import cluster, make, run
from tests.support.patience import PATIENCE, until
from tests.transport.certificates import authority, write

HOUR, DAY = 3600, 86_400
MEMBER = ("a.member",)
CLIENT = ("read.client", "submit.client")


class Clock:
    """The wall clock of the modules under test. It counts its readings."""

    def __init__(self):
        self.now, self.readings = time.time(), 0

    def time(self):
        self.readings += 1
        return self.now

    async def advance(self, seconds):
        """Move the time, and wait until timers have checked it several times."""
        self.now += seconds
        self.readings = 0
        await until(lambda: self.readings > 20)


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(expiry, "time", clock)
    monkeypatch.setattr(client_certificates, "time", clock)
    monkeypatch.setattr(expiry, "CHECK_SECONDS", 0.005)
    monkeypatch.setattr(expiry, "_warned_at", {})
    return clock


@pytest.fixture
def issue(tmp_path):
    """Return a function that writes a certificate with some days left of its lifetime."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")

    def issue(name, roles=CLIENT, *, left=20, lifetime=365):
        ends = datetime.now(UTC) + timedelta(days=left)
        issued = authority.issue_cert(
            *(f"{role}.clusterconsensus.internal" for role in roles),
            common_name=name,
            not_before=ends - timedelta(days=lifetime),
            not_after=ends,
        )
        path = tmp_path / f"{name}.pem"
        issued.private_key_and_cert_chain_pem.write_to_path(path)
        return Tls(certificate=path, key=path, authority=tmp_path / "ca.pem")

    return issue


@pytest.fixture
def warnings(caplog):
    return lambda: [line for line in caplog.messages if "renew it" in line]


def store_in(directory):
    return Store("a", members={"a": "127.0.0.1:0"}, directory=directory / "data")


async def check_once(tls):
    timer = ExpiryTimer(tls)
    timer.start()
    timer.stop()


# -- the local certificate


@pytest.mark.parametrize(
    ("left", "lifetime", "count"),
    [(30.1, 365, 0), (29.9, 365, 1), (3.1, 9, 0), (2.9, 9, 1), (-1, 365, 1)],
)
def test_warning_begins_at_30_days_or_the_last_third(left, lifetime, count, issue, warnings):
    tls = issue("app", left=left, lifetime=lifetime)
    run(check_once(tls))
    verb = "expires" if left > 0 else "expired"
    assert len(warnings()) == count
    assert all(f"the certificate {tls.certificate} {verb} on " in each for each in warnings())


@pytest.mark.parametrize("issuer", ["ours", "lasting"])
def test_expiring_ca_in_a_bundle_counts_if_it_is_the_issuer(issuer, tmp_path, clock, warnings):
    tls, lasting = write(tmp_path, ["app"], days=399), trustme.CA()
    ends = periods(authority().certificate_pem().encode())[0].ends
    lasting.cert_pem.write_to_path(tls.authority, append=True)
    if issuer == "lasting":
        issued = lasting.issue_cert("app")
        issued.cert_chain_pems[0].write_to_path(tls.certificate)
        issued.private_key_pem.write_to_path(tls.key)
    clock.now = ends - 10 * DAY
    run(check_once(tls))
    of_ca = [each for each in warnings() if f"the CA certificate {tls.authority} expires" in each]
    assert (len(warnings()), len(of_ca)) == ((2, 1) if issuer == "ours" else (0, 0))
    assert (tls.period().ends > ends) == (issuer == "lasting")


def test_new_ca_with_the_same_name_does_not_hide_the_issuer(tmp_path, clock, warnings):
    tls = write(tmp_path, ["app"], days=399)
    with open(tls.authority, "a") as file:
        file.write(make_authority("ours", days=4000).certificate_pem())
    clock.now = periods(tls.pem().authority)[0].ends - 10 * DAY
    run(check_once(tls))
    assert any(f"the CA certificate {tls.authority} expires" in each for each in warnings())


@pytest.mark.slow
def test_member_warns_once_a_day_until_it_is_renewed(tmp_path, issue, clock, warnings):
    async def main():
        tls = issue("a", MEMBER, left=31)
        async with cluster(tmp_path) as held:
            transport = TcpTransport(held.member("a").address, tls=tls)
            async with held.make("a", transport=transport):
                for hours, count in ((23, 0), (2, 1), (23, 1), (2, 2), (23, 2), (2, 3)):
                    await clock.advance(hours * HOUR)
                    assert len(warnings()) == count
                issue("a", MEMBER, left=365)
                await clock.advance(2 * DAY)
                assert len(warnings()) == 3
            assert transport._expiry._handle is None

    run(main())


def test_clock_that_is_set_back_does_not_silence_the_warning(issue, clock, warnings):
    tls = issue("app", left=1)
    run(check_once(tls))
    clock.now -= 10 * DAY
    run(check_once(tls))
    assert len(warnings()) == 2


def test_listener_with_its_own_certificate_warns(tmp_path, issue, warnings):
    async def main():
        async with store_in(tmp_path) as store:
            admin = Admin(store, address="127.0.0.1:0", tls=issue("a", MEMBER))
            async with admin:
                assert len(warnings()) == 1
            assert admin._listeners[0]._expiry._handle is None

    run(main())


@pytest.mark.slow
def test_idle_clients_share_one_warning_a_day(tmp_path, issue, clock, warnings):
    async def main():
        tls = issue("app")
        async with AsyncExitStack() as stack:
            store = await stack.enter_async_context(store_in(tmp_path))
            admin = Admin(store, address="127.0.0.1:0", tls=issue("a", MEMBER, left=300))
            async with admin:
                client = await stack.enter_async_context(StoreClient([admin.address], tls=tls))
                await client.get("key", timeout=PATIENCE)
                assert len(warnings()) == 1

                def get_blocking():
                    with sync.StoreClient([admin.address], tls=tls) as blocking:
                        blocking.get("key", timeout=PATIENCE)

                await asyncio.to_thread(get_blocking)
            for hours, count in ((23, 1), (2, 2), (23, 2)):
                await clock.advance(hours * HOUR)
                assert len(warnings()) == count

    run(main())


def test_closed_or_abandoned_client_leaves_no_timer(issue):
    async def main():
        with Ports() as ports:
            address = ports.take()
            connector = HttpConnector([address], "shop", issue("app"))
            with pytest.raises(ConnectError):
                await connector.get(address, "/")
        timer = weakref.ref(connector._expiry)
        assert timer()._handle is not None
        await connector.aclose()
        assert timer()._handle is None
        timer().start()
        del connector
        await asyncio.sleep(0)  # the task still holds the error, and thus its traceback
        gc.collect()
        assert timer() is None

    run(main())


# -- the certificates of clients


async def over_http(address, tls):
    connector = HttpConnector([address], "shop", tls)
    await (await connector.get(address, "/livez")).read()
    await connector.aclose()


async def over_grpc(address, tls):
    pem = tls.pem()
    keys = grpc.ssl_channel_credentials(pem.authority, pem.key, pem.certificate)
    options = (("grpc.ssl_target_name_override", tls.name_of("a")),)
    async with grpc.aio.secure_channel(address, keys, options) as channel:
        with suppress(grpc.aio.AioRpcError):  # the empty request names no cluster
            await channel.unary_unary("/clusterconsensus.clients.v1.Clients/Status")(b"")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "call"),
    [
        (Admin, over_http),
        (EtcdFront, over_http),
        (EtcdFront, over_grpc),
        (HttpTransport, over_http),
        (GrpcTransport, over_grpc),
    ],
)
def test_every_listener_reports_a_client_until_it_is_renewed(kind, call, tmp_path, issue):
    async def main():
        tls = issue("a", MEMBER, left=300)
        async with AsyncExitStack() as stack:
            if kind in (Admin, EtcdFront):
                store = await stack.enter_async_context(store_in(tmp_path))
                listener = kind(store, address="127.0.0.1:0", tls=tls)
                await stack.enter_async_context(listener)
                member = store.participant
            else:
                listener = kind(stack.enter_context(Ports()).take(), tls=tls)
                member = make(tmp_path, "a", {"a": listener.address}, transport=listener)
                await stack.enter_async_context(member)

            def reported():
                return [each for each in findings(member.status()) if "the client" in each.text]

            await call(listener.address, issue("b", ["b.member"], left=1))
            await call(listener.address, issue("healthy", left=31))
            assert not reported()
            await call(listener.address, issue("app\x1b", left=1))
            [finding] = reported()
            assert finding.level == "warning"
            assert finding.text.startswith(r"the certificate of the client 'app\x1b' expires on ")
            alerts = Alerts()
            alerts.take(0.0, [generate_latest(ParticipantCollector(member)).decode()])
            assert ("ClientCertificateEnds", "a") in alerts.sent
            await call(listener.address, issue("app\x1b", left=365))
            assert not reported()

    run(main())


@pytest.fixture
def seen(clock):
    table, start = ClientCertificates(), clock.now

    def note(name, left):
        table.note(name, Validity(start + (left - 365) * DAY, start + left * DAY))

    return SimpleNamespace(note=note, names=lambda: list(table.expiring()), table=table)


def test_client_is_reported_for_a_day_after_its_last_use(seen, clock):
    seen.note("retired", 20)
    seen.note("retired before it was due", 30.5)
    seen.note("daily", 21)
    clock.now += 24.5 * HOUR
    assert seen.names() == ["retired", "daily"]
    seen.note("daily", 21)
    clock.now += HOUR
    assert seen.names() == ["daily"]


def test_host_that_missed_the_renewal_is_reported_while_it_connects(seen, clock):
    seen.note("app", 20)
    seen.note("other", 21)
    seen.note("app", 365)
    assert seen.names() == ["other"]
    seen.note("app", 20)
    seen.note("app", 365)
    clock.now += 1.9 * HOUR
    assert seen.names() == ["app", "other"]
    clock.now += 0.2 * HOUR
    assert seen.names() == ["other"]


def test_many_due_clients_do_not_displace_a_more_urgent_one(seen, clock):
    seen.note("urgent", 1)
    for number in range(2 * MAX_CERTIFICATES):
        clock.now += 1
        seen.note(f"due {number}", 20)
    assert seen.names()[0] == "urgent"


def test_table_and_report_are_bounded_and_keep_the_urgent_clients(seen):
    for number in reversed(range(20)):
        seen.note(f"due {number}", 1 + number)
    for number in range(2 * MAX_CERTIFICATES):
        seen.note(f"healthy {number}", 300)
    assert seen.names() == [f"due {number}" for number in range(MAX_REPORTED)]
    assert len(seen.table._reported_until) == MAX_CERTIFICATES
    seen.note("x" * 10_000, 0.5)
    assert len(seen.names()[0]) < 200


def test_connection_attempts_do_not_parse_the_bundle(tmp_path, monkeypatch):
    monkeypatch.setattr(expiry, "CHECK_SECONDS", PATIENCE)
    tls, parsed = write(tmp_path, CLIENT, believes=["ours"] * 10), []
    convert = ssl.PEM_cert_to_DER_cert

    async def main():
        with closing(Ports()) as ports:
            address = ports.take()
            connector = HttpConnector([address], "shop", tls)
            monkeypatch.setattr(
                ssl, "PEM_cert_to_DER_cert", lambda pem: parsed.append(pem) or convert(pem)
            )
            for _ in range(5):
                with pytest.raises(ConnectError):
                    await connector.get(address, "/status")
            await connector.aclose()

    run(main())
    assert parsed == [tls.pem().certificate.decode().strip()]
