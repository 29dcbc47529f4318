"""An admin listener or etcd port does not silently bypass its member's certificates."""

import pytest

from clusterconsensus import Tls, TransportError, sync
from clusterconsensus.admin import Admin
from clusterconsensus.cli import main
from clusterconsensus.etcd import EtcdFront
from clusterconsensus.store import Store

HERE = "127.0.0.1:0"


@pytest.fixture
def options(tmp_path):
    assert main(["certs", "cluster", str(tmp_path), "a"]) == 0
    files = [tmp_path / name for name in ("member-a.pem", "member-a.key", "authority.pem")]
    tls = Tls(certificate=files[0], key=files[1], authority=files[2])
    return {"members": {"a": HERE}, "directory": tmp_path / "a", "tls": tls}


@pytest.mark.slow
@pytest.mark.essential
def test_listener_needs_tls_or_plain_text(options):
    protected = Store("a", **options)
    other = Store("a", **options | {"tls": None, "cluster": "other"})
    for members in ([protected], [protected.participant], [other, protected]):
        with pytest.raises(TransportError, match=r"tls= to Admin too, or plain_text=True"):
            Admin(*members, address=HERE)
    assert Admin(protected, address=HERE, tls=options["tls"]).address
    assert Admin(protected, address=HERE, plain_text=True).address
    assert Admin(other, address=HERE).address
    assert Admin(protected, probe_address=HERE).address is None


@pytest.mark.slow
def test_listener_beside_a_blocking_member_needs_tls(options):
    with (
        sync.Store("a", **options) as store,
        pytest.raises(TransportError, match="requires certificates"),
        sync.beside(store, lambda each: Admin(each, address=HERE)),
    ):
        pass


@pytest.mark.slow
@pytest.mark.essential
def test_etcd_port_needs_tls_or_plain_text(options):
    protected = Store("a", **options)
    with pytest.raises(TransportError, match=r"tls= to EtcdFront too, or plain_text=True"):
        EtcdFront(protected, HERE)
    assert EtcdFront(protected, HERE, tls=options["tls"]).address
    assert EtcdFront(protected, HERE, plain_text=True).address
    assert EtcdFront(Store("a", **options | {"tls": None}), HERE).address
