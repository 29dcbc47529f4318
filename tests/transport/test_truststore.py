"""``truststore`` must not add the system's CAs to those of a cluster."""

import pytest
import truststore

from clusterconsensus.errors import TransportError
from clusterconsensus.transport import certificate_files
from tests.transport.certificates import names_of, write


@pytest.fixture
def inject():
    yield truststore.inject_into_ssl
    truststore.extract_from_ssl()


@pytest.mark.parametrize("method", ["client_context", "server_context"])
def test_new_context_is_refused_with_a_remedy(tmp_path, inject, method):
    tls = write(tmp_path, names_of("a"))
    inject()
    with pytest.raises(TransportError, match="Instead of inject_into_ssl"):
        getattr(tls, method)()


def test_reload_keeps_the_previous_files_and_logs_why(tmp_path, inject, caplog, monkeypatch):
    monkeypatch.setattr(certificate_files, "SETTLE_SECONDS", 0)
    tls = write(tmp_path, names_of("a"))
    tls.client_context()
    before = tls.pem()
    inject()
    write(tmp_path, names_of("a"))
    assert tls.pem() is before
    assert "truststore has replaced" in caplog.text


def test_another_tls_library_gets_the_files_and_their_renewals(tmp_path, inject, monkeypatch):
    monkeypatch.setattr(certificate_files, "SETTLE_SECONDS", 0)
    tls = write(tmp_path, names_of("a"))
    inject()
    before = tls.pem()
    write(tmp_path, names_of("a"))
    assert tls.pem().certificate != before.certificate


def test_files_loaded_during_an_injection_serve_no_connection(tmp_path, inject):
    tls = write(tmp_path, names_of("a"))
    inject()
    tls.pem()
    truststore.extract_from_ssl()
    with pytest.raises(TransportError, match="Instead of inject_into_ssl"):
        tls.client_context()
