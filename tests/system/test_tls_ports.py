"""A member with a certificate requires TLS on its ports, however it is started."""

import socket
import ssl
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial

import pytest

from clusterconsensus import sync
from clusterconsensus.cli import main
from clusterconsensus.transport.address import parse_address
from clusterconsensus.transport.tls import Tls, names_in
from tests.harness.ports import Ports
from tests.harness.web import fetch
from tests.participant.environments import Till, tls_of, variables
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served


@contextmanager
def from_env(create, directory, ports, options):
    peer = ports.take()
    admin = ports.take()
    given = {"name": "a", "members": f"a={peer}", "directory": directory, "client": admin}
    with variables(**given, **options), create():
        yield peer, [admin]


@contextmanager
def serve(directory, ports, options):
    etcd = ports.take()
    with Served(directory, "a", options={"a": {**options, "etcd": etcd}}) as members:
        yield members.addresses["a"], [members.clients["a"], etcd]


STARTS = {
    "class": partial(from_env, lambda: sync.Participant.from_env(Till())),
    "store": partial(from_env, lambda: sync.Store.from_env(shared=True)),
    "serve": serve,
}


@contextmanager
def connected(address, context=None):
    with ExitStack() as stack:
        plain = stack.enter_context(socket.create_connection(parse_address(address), PATIENCE))
        yield stack.enter_context(context.wrap_socket(plain)) if context else plain


def responds(address, context=None):
    """Return whether a request gets an HTTP response, with any status."""
    with suppress(ConnectionError, ssl.SSLError), connected(address, context) as connection:
        connection.sendall(f"GET /status HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
        return connection.recv(5) == b"HTTP/"
    return False


@pytest.mark.essential
@pytest.mark.parametrize("start", STARTS)
def test_every_port_but_that_of_the_probes_requires_a_certificate(start, tmp_path):
    certificates = tmp_path / "certs"
    assert main(["certs", "cluster", str(certificates), "a=127.0.0.1"]) == 0
    anonymous = ssl.create_default_context(cafile=certificates / "authority.pem")
    client = Tls(**tls_of(certificates, "client-app")).client_context()
    for context in (anonymous, client):
        context.check_hostname = False
    with closing(Ports()) as ports:
        probes = ports.take()
        options = {"cluster": "shop", "probes": probes, **tls_of(certificates, "member-a")}
        with STARTS[start](tmp_path / "data", ports, options) as (peer, listeners):
            for address in listeners:
                assert not responds(address), "a plain request was served"
                assert not responds(address, anonymous), "no certificate was required"
                assert responds(address, client)
            for address in (peer, *listeners):
                with connected(address, client) as connection:
                    assert "a.member.clusterconsensus.internal" in names_in(
                        connection.getpeercert()
                    )
            assert fetch(f"http://{probes}/livez") == b"ok\n"
