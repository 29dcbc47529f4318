"""Certificate identities, reloading of certificate files, and where plain text is allowed."""

import logging
import ssl
import textwrap
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import pkcs7, pkcs12

from clusterconsensus.calls import Permission
from clusterconsensus.cli.ca import make_authority, read_certificates
from clusterconsensus.errors import SettingsError, TransportError
from clusterconsensus.transport import certificate_files
from clusterconsensus.transport.certificate_files import periods
from clusterconsensus.transport.tls import Tls, check_protection
from tests.harness.commands import run_process
from tests.support.patience import PATIENCE
from tests.transport.certificates import authority, handshake, names_of, write


def contexts(tls: Tls) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    dialing = tls.client_context()
    dialing.check_hostname = False
    return dialing, tls.server_context()


def test_certificate_authenticates_only_members_it_names(tmp_path: Path) -> None:
    tls = write(tmp_path, names_of("a", "b.c"))
    for names in handshake(*contexts(tls)):
        assert [tls.speaks_for(names, name) for name in ("a", "b.c")] == [True, True]
        assert not any(tls.speaks_for(names, name) for name in ("A", "b", "c", "", "*", "b.C"))
        assert tls.permissions(names) == frozenset()
        assert [tls.name_shown(names, name) for name in ("a", "", "c")] == [
            *names_of("a", "a"),
            None,
        ]
    assert tls.name_shown(["read.client.clusterconsensus.internal", "a"], "") is None
    wildcard = names_of("*")
    assert not tls.speaks_for(wildcard, "a")


def test_client_permissions_come_from_certificate_names(tmp_path: Path) -> None:
    tls = write(tmp_path, names_of("a"))
    names = ["submit.client.clusterconsensus.internal", "read.client.clusterconsensus.internal"]
    assert tls.permissions(names) == {Permission.SUBMIT, Permission.READ}
    assert tls.permissions(["ADMIN.client.clusterconsensus.internal", "admin"]) == frozenset()


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("member.shop.example", r"must contain \{id\}"),
        ("{id}.clusterconsensus.internal", "which is for clients"),
        ("{id}", "which is for clients"),
    ],
)
def test_ambiguous_member_name_template_is_rejected(name: str, reason: str) -> None:
    with pytest.raises(TransportError, match=reason):
        Tls(certificate="c", key="k", authority="a", member_name=name)


def test_custom_member_name_template_is_used() -> None:
    tls = Tls(certificate="c", key="k", authority="a", member_name="shop-{id}.example.com")
    assert tls.speaks_for(["x", "shop-a.example.com"], "a")
    assert not tls.speaks_for(names_of("a"), "a")


@pytest.mark.slow
def test_replaced_files_are_reloaded_and_old_ca_is_distrusted(tmp_path: Path) -> None:
    old = write(tmp_path / "old", names_of("a"))
    new = write(tmp_path / "new", names_of("b"))
    accepting, dialing = new.server_context(), contexts(old)[0]
    pem = new.pem()
    assert new.pem() is pem
    assert handshake(dialing, accepting) == [frozenset(names_of("b")), frozenset(names_of("a"))]

    both = ("ours", "theirs")
    write(tmp_path / "new", names_of("c"), signed_by="theirs", believes=both)
    with pytest.raises(ssl.SSLError, match="certificate verify failed"):
        handshake(dialing, accepting)  # ``old`` does not trust the new CA yet
    write(tmp_path / "old", names_of("a"), believes=both)
    assert handshake(dialing, accepting) == [frozenset(names_of("c")), frozenset(names_of("a"))]

    write(tmp_path / "new", names_of("c"), signed_by="theirs", believes=("theirs",))
    with pytest.raises(ssl.SSLError, match="certificate verify failed"):
        handshake(dialing, accepting)  # the old CA is no longer trusted
    write(tmp_path / "old", names_of("d"), signed_by="theirs", believes=("theirs",))
    assert handshake(dialing, accepting) == [frozenset(names_of("c")), frozenset(names_of("d"))]
    assert new.pem() is not pem
    assert new.pem().key == (tmp_path / "new" / "key.pem").read_bytes()


def test_tls_session_resumption_is_disabled(tmp_path: Path) -> None:
    """A peer that resumes a session does not present its certificate again."""
    assert write(tmp_path, names_of("a")).server_context().num_tickets == 0


@pytest.mark.parametrize("broken", ["certificate.pem", "key.pem", "authority.pem"])
def test_invalid_replacement_file_is_logged_and_ignored(
    broken: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = write(tmp_path, names_of("a"))
    dialing, accepting = contexts(tls)
    pem = tls.pem()
    good = (tmp_path / broken).read_bytes()
    (tmp_path / broken).write_text("-----BEGIN CERTIFICATE-----\nhalf a fi")
    with caplog.at_level(logging.ERROR, "clusterconsensus.transport"):
        for _ in range(3):
            assert handshake(dialing, accepting) == [frozenset(names_of("a"))] * 2
        assert tls.pem() is pem
        assert caplog.text.count("the previously loaded version stays in use") == 1
        assert str(tmp_path) in caplog.text
        (tmp_path / broken).unlink()
        assert tls.pem() is pem
        monkeypatch.setattr(certificate_files, "RETRY_SECONDS", 0.0)
        for _ in range(2):
            caplog.clear()
            assert tls.pem() is pem
        assert "stays in use" in caplog.text, "it is told again"
    (tmp_path / broken).write_bytes(good)
    assert tls.pem() == pem


def test_invalid_initial_files_raise_transport_error(tmp_path: Path) -> None:
    tls = write(tmp_path, names_of("a"))
    write(tmp_path / "other", names_of("a"))
    missing = Tls(certificate=tls.certificate, key=tmp_path / "none", authority=tls.authority)
    stranger = Tls(
        certificate=tls.certificate, key=tmp_path / "other" / "key.pem", authority=tls.authority
    )
    for bad in (missing, stranger):
        for use in (bad.server_context, bad.client_context, bad.pem):
            with pytest.raises(TransportError, match="cannot be used for TLS"):
                use()


@pytest.mark.parametrize("address", ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "localhost:1"])
def test_plain_text_is_allowed_on_loopback(address: str) -> None:
    check_protection(address, None, plain_text=False)


@pytest.mark.parametrize(
    "address",
    ["0.0.0.0:1", "10.0.0.1:1", "[::]:1", "[2001:db8::1]:1", "a.example.com:1", "127.1:1", "lo:1"],
)
def test_plain_text_on_other_addresses_requires_flag(address: str, tmp_path: Path) -> None:
    with pytest.raises(TransportError, match=r"give the transport tls=Tls\(...\), or plain_text"):
        check_protection(address, None, plain_text=False)
    check_protection(address, None, plain_text=True)
    tls = write(tmp_path, names_of("a"))
    check_protection(address, tls, plain_text=False)
    with pytest.raises(TransportError, match="not both"):
        check_protection(address, tls, plain_text=True)


def test_relative_certificate_paths_survive_chdir(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A daemon changes its working directory and must still see renewed certificates."""
    write(tmp_path, names_of("a"))
    monkeypatch.chdir(tmp_path)
    tls = Tls(certificate="certificate.pem", key="key.pem", authority="authority.pem")
    both = contexts(tls)
    monkeypatch.chdir("/")
    assert handshake(*both) == [frozenset(names_of("a"))] * 2
    write(tmp_path, names_of("b"))
    assert handshake(*both) == [frozenset(names_of("b"))] * 2
    assert caplog.records == []


def test_an_empty_path_is_refused() -> None:
    with pytest.raises(SettingsError, match=r"file for TLS \(key\) is an empty string"):
        Tls(certificate="c", key="", authority="a")


def locked(pem: str) -> bytes:
    """The same key, with a password."""
    return serialization.load_pem_private_key(pem.encode(), None).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(b"secret"),
    )


@pytest.mark.parametrize(
    ("name", "change", "told"),
    [
        ("certificate", lambda pem: pem.encode("utf-16"), "it is text in UTF-16, as PowerShell"),
        ("authority", lambda pem: pem.encode("utf-16-le"), "it is text in UTF-16, as PowerShell"),
        ("key", lambda pem: pem.encode("utf-16-be"), "it is text in UTF-16, as PowerShell"),
        (
            "certificate",
            ssl.PEM_cert_to_DER_cert,
            "it is binary .DER. .*: openssl x509 -inform der",
        ),
        ("authority", ssl.PEM_cert_to_DER_cert, "it is binary .DER."),
        ("key", lambda pem: b"\x30\x81\x87\x02\x01\x00", "openssl pkey -inform der"),
        ("key", lambda pem: b"\x30\x81\x87\x02\x01\x00\r", "openssl pkey -inform der"),
        ("key", lambda pem: b"\n", "the file is empty"),
        ("certificate", lambda pem: pem.replace("\n", "\r").encode(), "a carriage return alone"),
        ("certificate", lambda pem: pem[:-40].encode(), "it is truncated"),
        ("key", locked, "its private key has a password, and must have none"),
        ("key", lambda pem: b"-----BEGIN CERTIFICATE-----", "no private key, only: certificate"),
        ("certificate", lambda pem: b"hello", "no certificate in PEM, which begins with a line"),
        (
            "certificate",
            lambda pem: pem.replace("\n", "\\n").encode(),
            r"as \\n, .*printf %b",
        ),
        ("key", lambda pem: pem.replace("\n", "\\r\\n").encode(), r"written as \\n"),
        ("authority", lambda pem: pem.replace("\n", "\\n").encode(), r"written as \\n"),
        ("certificate", lambda pem: pem.replace("\n", "").encode(), "line breaks are lost"),
        ("key", lambda pem: pem.replace("\n", " ").encode(), "line breaks are lost"),
        ("certificate", lambda pem: pem.replace("\n", "\n\n").encode(), "there are empty lines"),
        ("key", lambda pem: pem.replace("\n", "\r\n\r\n").encode(), "there are empty lines"),
        ("certificate", lambda pem: pem.replace("\n", "\n  ").encode(), "lines are indented"),
        ("certificate", lambda pem: f"cert: {pem}".encode(), "must begin a line, without anything"),
    ],
)
def test_error_names_wrong_file_format(
    name: str, change: Callable[[str], bytes], told: str, tmp_path: Path
) -> None:
    tls = write(tmp_path, names_of("a"))
    path = tmp_path / f"{name}.pem"
    path.write_bytes(change(path.read_text()))
    with pytest.raises(TransportError, match=f"{name}.pem cannot be used for TLS: .*{told}"):
        tls.server_context()


@pytest.mark.parametrize("name", ["certificate", "key"])
def test_suggested_command_converts_binary_file_to_usable_pem(name: str, tmp_path: Path) -> None:
    tls = write(tmp_path, names_of("a"))
    path = tmp_path / f"{name}.pem"
    own = x509.load_pem_x509_certificate(Path(tls.certificate).read_bytes())
    key = serialization.load_pem_private_key(Path(tls.key).read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    der = serialization.Encoding.DER
    plain = serialization.NoEncryption()
    binary = [pkcs12.serialize_key_and_certificates(b"a", key, own, None, plain)]
    if name == "key":
        binary.append(key.private_bytes(der, serialization.PrivateFormat.PKCS8, plain))
    else:
        binary += [own.public_bytes(der), pkcs7.serialize_certificates([own], der)]
    for data in binary:
        path.write_bytes(data)
        with pytest.raises(TransportError, match="it is binary") as caught:
            tls.server_context()
        _, _, command = str(caught.value).partition("(PEM): ")
        words = command.replace("NEW", str(tmp_path / "new")).split()
        if "pkcs12" in words:
            words += ["-passin", "pass:"]
        run_process(words, check=True, capture_output=True)
        (tmp_path / "new").replace(path)
        tls.server_context()


@pytest.mark.parametrize("kind", [trustme.KeyType.ECDSA, trustme.KeyType.RSA])
def test_leaf_certificate_must_come_first_in_chain(kind: trustme.KeyType, tmp_path: Path) -> None:
    tls = write(tmp_path, names_of("a"))
    path = Path(tls.certificate)
    path.write_bytes(trustme.CA(key_type=kind).cert_pem.bytes() + path.read_bytes())
    with pytest.raises(TransportError, match=r"first certificate .*certificate must come first"):
        tls.server_context()


def test_bom_and_crlf_in_pem_files_are_accepted(tmp_path: Path) -> None:
    tls = write(tmp_path, names_of("a"))
    for path in tmp_path.iterdir():
        path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b"\r\n"))
    assert handshake(*contexts(tls))


def test_mismatched_key_is_reported(tmp_path: Path) -> None:
    tls = write(tmp_path / "a", names_of("a"))
    other = write(tmp_path / "b", names_of("b"))
    mixed = Tls(certificate=tls.certificate, key=other.key, authority=tls.authority)
    with pytest.raises(TransportError, match=r"with the key .*: the key does not match"):
        mixed.client_context()


def test_period_returns_certificate_validity(tmp_path: Path) -> None:
    tls = write(tmp_path, names_of("a"))
    (held,) = x509.load_pem_x509_certificates(Path(tls.certificate).read_bytes())
    period = tls.period()
    assert period is not None
    assert period.begins == held.not_valid_before_utc.timestamp()
    assert period.ends == held.not_valid_after_utc.timestamp()
    write(tmp_path, names_of("a"), days=0)
    period = tls.period()
    assert period is not None
    assert period.ends <= time.time()
    late = make_authority("late", days=40_000)  # a year of four digits
    assert periods(late.certificate_pem().encode())[0].ends == (
        late.certificate.not_valid_after_utc.timestamp()
    )


def test_self_check_explains_why_peers_would_reject_certificate(tmp_path: Path) -> None:
    def why(tls: Tls) -> str:
        dialing, accepting = contexts(tls)
        return tls.why_refused("a", accepting, dialing)

    assert why(write(tmp_path, names_of("b", "a"))) == ""
    assert why(write(tmp_path, ["read.client.clusterconsensus.internal"])) == (
        "it must have the name a.member.clusterconsensus.internal, "
        "but has read.client.clusterconsensus.internal"
    )
    stranger = write(tmp_path, names_of("a"), signed_by="theirs")
    assert "unable to get local issuer certificate" in why(stranger)


@pytest.mark.parametrize(
    "save",
    [
        pytest.param(lambda old, new: old.rstrip("\n") + new, id="cat without a last line break"),
        pytest.param(lambda old, new: textwrap.indent(old + new, "    "), id="pasted from YAML"),
        pytest.param(lambda old, new: old + textwrap.indent(new, "  "), id="second indented"),
        pytest.param(lambda old, new: textwrap.indent(new, "\t") + old, id="first indented"),
        pytest.param(lambda old, new: f"{old}\ufeff{new}", id="second with a byte order mark"),
        pytest.param(lambda old, new: old + new.replace("\n", " \r\n"), id="second from Windows"),
        pytest.param(lambda old, new: old + new.replace("\n", "\r"), id="second from a Mac"),
        pytest.param(lambda old, new: old + new.replace("\n", " "), id="second on one line"),
        pytest.param(lambda old, new: old + new.replace("\n", "\n\n"), id="second double-spaced"),
        pytest.param(lambda old, new: f"# Büro\n{old}\nNew\n===\n{new}", id="titles"),
    ],
)
def test_loosely_formatted_ca_bundles_are_accepted(
    tmp_path: Path, save: Callable[[str, str], str]
) -> None:
    tls = write(tmp_path, names_of("a"), signed_by="theirs")
    old, new = (authority(name).certificate_pem() for name in ("ours", "theirs"))
    Path(tls.authority).write_bytes(save(old, new).encode())
    assert handshake(*contexts(tls)) == [frozenset(names_of("a"))] * 2
    assert len(periods(tls.pem().authority)) == 2
    assert tls.pem().authority.startswith(b"-----BEGIN")


@pytest.mark.parametrize("marker", ["#", "  # ", "; ", "// "])
def test_ca_that_is_commented_out_is_not_trusted(tmp_path, marker):
    tls = write(tmp_path, names_of("a"))
    ours, theirs = (authority(name).certificate_pem() for name in ("ours", "theirs"))
    Path(tls.authority).write_text(textwrap.indent(theirs, marker) + ours)
    assert len(tls.client_context().get_ca_certs()) == 1
    assert tls.pem().authority.decode() == ours
    assert len(read_certificates(Path(tls.authority))) == 1


def test_ca_in_the_form_of_openssl_is_trusted_beside_an_indented_one(tmp_path):
    tls = write(tmp_path, names_of("a"))
    ours, theirs = (authority(name).certificate_pem() for name in ("ours", "theirs"))
    trusted = theirs.replace(" CERTIFICATE", " TRUSTED CERTIFICATE")
    Path(tls.authority).write_text(trusted + textwrap.indent(ours, " "))
    assert len(tls.client_context().get_ca_certs()) == 2


each_corruption = pytest.mark.parametrize(
    "corrupt",
    [
        lambda pem: pem[:200].encode(),
        lambda pem: pem.encode("utf-16"),
        lambda pem: pem.replace("\n", "\\n").encode(),
        lambda pem: pem.replace(pem.splitlines(True)[2], "").encode(),
        lambda pem: textwrap.indent(pem.replace(pem.splitlines(True)[2], ""), " ").encode(),
    ],
)


@each_corruption
@pytest.mark.parametrize("position", [1, 2])
def test_corrupt_ca_of_a_bundle_is_skipped_with_a_warning(tmp_path, caplog, corrupt, position):
    tls = write(tmp_path, names_of("a"))
    ours, theirs = (authority(name).certificate_pem() for name in ("ours", "theirs"))
    parts = [ours.encode()]
    parts.insert(position - 1, corrupt(theirs))
    Path(tls.authority).write_bytes(b"\n".join(parts))
    assert handshake(*contexts(tls)) == [frozenset(names_of("a"))] * 2
    assert tls.pem().authority.decode() == ours
    [warning] = caplog.messages
    assert warning.startswith(f"{tls.authority}: certificate {position} is not trusted")


@each_corruption
def test_reload_does_not_lose_a_ca_that_has_become_corrupt(tmp_path, corrupt):
    tls = write(tmp_path, names_of("a"), believes=["ours", "theirs"])
    ours, theirs = (authority(name).certificate_pem() for name in ("ours", "theirs"))
    before = tls.pem()
    Path(tls.authority).write_bytes(ours.encode() + corrupt(theirs))
    assert tls.pem() is before


def test_bundle_that_began_with_a_corrupt_ca_is_still_reloaded(tmp_path):
    tls = write(tmp_path, names_of("a"))
    ours, theirs = (authority(name).certificate_pem() for name in ("ours", "theirs"))
    for usable in (ours + theirs, ours):
        Path(tls.authority).write_text(usable + theirs[:200])
        assert tls.pem().authority.decode() == usable


@pytest.mark.parametrize(
    "save",
    [
        pytest.param(lambda ours, _: f"# Our CA{ours}", id="title without a line break"),
        pytest.param(lambda ours, _: f"# CA\n{ours}".replace("\n", "\r"), id="title from a Mac"),
        pytest.param(lambda ours, _: f"# From BEGIN CERTIFICATE-----\n{ours}", id="instructions"),
        pytest.param(lambda ours, other: ours.split("-----END")[0] + other, id="no end line"),
        pytest.param(
            lambda ours, other: ours + other.replace("CERTIFICATE", "X509 CRL"), id="corrupt CRL"
        ),
        pytest.param(
            lambda ours, other: ours + other[:200].replace(" CERT", " TRUSTED CERT"),
            id="corrupt in the form of OpenSSL",
        ),
    ],
)
def test_other_content_of_a_bundle_is_ignored(tmp_path, caplog, save):
    tls = write(tmp_path, names_of("a"))
    ours, theirs = (authority(name).certificate_pem() for name in ("ours", "theirs"))
    Path(tls.authority).write_bytes(save(ours, theirs).encode())
    assert handshake(*contexts(tls)) == [frozenset(names_of("a"))] * 2
    assert caplog.messages == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"names": ["a.example.com"]}, "but has a.example.com"),
        ({"names": names_of("b")}, "but has b.member"),
        ({"names": names_of("a"), "days": 0}, "certificate has expired"),
        ({"names": names_of("a"), "signed_by": "theirs"}, "unable to get local issuer certificate"),
    ],
)
def test_a_new_certificate_that_others_will_refuse_is_not_used(
    change: dict[str, Any], told: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tls = write(tmp_path, names_of("a")).for_members(lambda: ["a"])
    both = contexts(tls)
    pem, period = tls.pem(), tls.period()
    write(tmp_path, **change)
    assert handshake(*both) == [frozenset(names_of("a"))] * 2
    assert (tls.pem(), tls.period()) == (pem, period)
    (record,) = caplog.records
    assert record.levelno == logging.ERROR
    assert "a: other members will refuse the certificate" in record.getMessage()
    assert told in record.getMessage()
    assert record.getMessage().endswith("the previously loaded version stays in use")
    write(tmp_path, names_of("a", "b"))
    assert handshake(*both) == [frozenset(names_of("a", "b"))] * 2


@pytest.mark.slow
def test_a_new_certificate_without_its_intermediate_is_not_used(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    root = trustme.CA()
    issued = root.create_child_ca().issue_cert(*names_of("a"))
    tls = write(tmp_path, names_of("a")).for_members(lambda: ["a"])
    root.cert_pem.write_to_path(str(tls.authority))
    issued.private_key_pem.write_to_path(str(tls.key))
    own, between = (blob.bytes() for blob in issued.cert_chain_pems)
    Path(tls.certificate).write_bytes(own + between)
    both = contexts(tls)
    handshake(*both)
    Path(tls.certificate).write_bytes(own)
    handshake(*both)
    assert "unable to get local issuer certificate" in caplog.text
    assert tls.pem().certificate == own + between


@pytest.mark.slow
def test_invalid_replacement_is_used_if_previous_certificate_expired(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds even if the previous certificate expires later."""
    tls = write(tmp_path, names_of("a"), days=0).for_members(lambda: ["a"])
    former = tls.pem()
    write(tmp_path, names_of("b"))
    assert tls.pem() != former
    (record,) = caplog.records
    assert record.getMessage().endswith("but has b.member.clusterconsensus.internal")

    write(tmp_path, names_of("a"), days=2 / 86400)
    former = tls.pem()
    write(tmp_path, names_of("b"))
    assert tls.pem() is former
    monkeypatch.setattr(certificate_files, "RETRY_SECONDS", 0.0)
    deadline = time.monotonic() + PATIENCE
    while tls.pem() is former:
        assert time.monotonic() < deadline


def test_ca_can_be_removed_even_if_it_signed_local_certificate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tls = write(tmp_path, names_of("a"), believes=("ours", "theirs")).for_members(lambda: ["a"])
    tls.pem()
    Path(tls.authority).write_text(authority("theirs").certificate_pem())
    assert tls.pem().authority == authority("theirs").certificate_pem().encode()
    assert "a: other members will refuse the certificate" in caplog.text


def test_key_mismatch_during_replacement_is_tolerated_briefly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The key comes first, and the certificate a moment later."""
    tls = write(tmp_path / "a", names_of("a"))
    other = write(tmp_path / "b", names_of("a"))
    before = tls.pem()
    monkeypatch.setattr(certificate_files, "SETTLE_SECONDS", 100.0)
    Path(tls.key).write_bytes(Path(other.key).read_bytes())
    assert tls.pem() is before
    assert not caplog.records
    monkeypatch.setattr(certificate_files, "SETTLE_SECONDS", 0.0)
    later = time.monotonic() + 200
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: later)
        assert tls.pem() is before
    assert "stays in use" in caplog.text
    Path(tls.certificate).write_bytes(Path(other.certificate).read_bytes())
    assert tls.pem() == other.pem()
