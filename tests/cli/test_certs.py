"""The ``certs`` command. Its certificates must pass strict TLS verification."""

import json
import re
import shlex
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, pkcs12
from cryptography.x509.oid import ExtendedKeyUsageOID

from clusterconsensus.calls import Permission
from clusterconsensus.cli import main
from clusterconsensus.transport.certificate_files import CERTIFICATE, fault_in_content
from clusterconsensus.transport.tls import CLIENT_NAME, Tls
from tests.transport.certificates import authority, handshake, names_of

Output = pytest.CaptureFixture[str]


def certs(*arguments: str | Path) -> int:
    return main(["certs", *map(str, arguments)])


def strict(tls: Tls, *, is_server: bool) -> ssl.SSLContext:
    """Apply the strict verification of Python's default context."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(tls.authority)
    context.load_cert_chain(tls.certificate, tls.key)
    return context


def files(directory: Path, stem: str) -> Tls:
    return Tls(
        certificate=directory / f"{stem}.pem",
        key=directory / f"{stem}.key",
        authority=directory / "authority.pem",
    )


def test_generated_certificates_pass_strict_tls_verification(
    tmp_path: Path, capsys: Output
) -> None:
    held = tmp_path / "new" / "held"
    assert certs("authority", held) == 0
    assert certs("member", held, "a", "B.c", "--host", "10.0.0.1", "--host", "x.example.com") == 0
    assert certs("client", held, "web", "--submit", "--read") == 0
    member, client = files(held, "member-a"), files(held, "client-web")
    dialing = strict(client, is_server=False)
    accepting = strict(member, is_server=True)
    for host in ("a.member.clusterconsensus.internal", "x.example.com", "10.0.0.1"):
        seen, shown = handshake(dialing, accepting, host)
    with pytest.raises(ssl.SSLError, match="not valid for 'c"):
        handshake(dialing, accepting, "c.member.clusterconsensus.internal")
    assert member.speaks_for(seen, "a")
    assert member.speaks_for(seen, "B.c")
    assert member.permissions(seen) == frozenset()
    assert client.permissions(shown) == {Permission.SUBMIT, Permission.READ}
    accepting = strict(client, is_server=True)
    with pytest.raises(ssl.SSLError, match="unsuitable certificate purpose"):
        handshake(dialing, accepting, "a.member.clusterconsensus.internal")
    output = capsys.readouterr().out
    assert "It authenticates a and B.c and no other member." in output
    assert "Permissions: read and submit." in output
    for line in re.findall(r"^(\S+): .*private key", output, re.MULTILINE):
        assert Path(line).stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
@pytest.mark.parametrize(
    ("renewal", "address"),
    [
        (["member", "a"], "10.0.0.1"),
        (["cluster", "a"], "10.0.0.1"),
        (["member", "a", "--host", "10.0.0.2", "--host", "localhost"], "10.0.0.2"),
        (["cluster", "a=10.0.0.2"], "10.0.0.2"),
    ],
)
def test_renewed_certificate_keeps_its_hosts_unless_others_are_given(
    renewal: list[str], address: str, tmp_path: Path, capsys: Output
) -> None:
    assert certs("cluster", tmp_path, "a=10.0.0.1") == 0
    assert certs(renewal[0], tmp_path, *renewal[1:], "--replace") == 0
    capsys.readouterr()
    assert certs("show", tmp_path / "member-a.pem") == 0
    hosts = re.findall(r"host (\S+)", capsys.readouterr().out)
    assert set(hosts) - {"127.0.0.1"} == {address, "localhost"}


def test_existing_files_are_not_overwritten_without_replace_flag(
    tmp_path: Path, capsys: Output
) -> None:
    assert certs("authority", tmp_path) == 0
    assert certs("member", tmp_path, "a") == 0
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    assert certs("authority", tmp_path) == 2
    assert certs("member", tmp_path, "a") == 2
    (tmp_path / "member-a.pem").unlink()
    assert certs("member", tmp_path, "a") == 2, "its key is there still"
    assert capsys.readouterr().err.count("exists already; --replace overwrites it") == 3
    (tmp_path / "member-a.pem").write_bytes(before["member-a.pem"])
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before
    assert certs("member", tmp_path, "a", "--replace") == 0
    assert capsys.readouterr().out.endswith("old ones; no restart is needed.\n")
    changed = {path.name for path in tmp_path.iterdir() if path.read_bytes() != before[path.name]}
    assert changed == {"member-a.pem", "member-a.key"}


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["member", "{}", "a..b"], r"a certificate cannot hold 'a\.\.b\.member"),
        (["member", "{}", "x" * 64], "label must have 1 to 63"),
        (["member", "{}", "a", "--host", "bücher.example"], "cannot hold 'bücher"),
        (["member", "{}", "a", "--days", "9999"], "the CA certificate expires on"),
        (["member", "{}/nowhere", "a"], r"authority\.pem cannot be read: No such file"),
        (["show", "{}/authority.key"], "it holds no certificate, only: private key"),
    ],
)
def test_invalid_certificate_request_fails_and_writes_no_files(
    arguments: list[str], reason: str, tmp_path: Path, capsys: Output
) -> None:
    assert certs("authority", tmp_path) == 0
    before = sorted(tmp_path.iterdir())
    assert certs(*(argument.replace("{}", str(tmp_path)) for argument in arguments)) == 2
    assert re.search(reason, capsys.readouterr().err)
    assert sorted(tmp_path.iterdir()) == before


@pytest.mark.parametrize(
    "arguments",
    [["client", ".", "web"], ["member", ".", "a b"], ["member", ".", "a", "--days", "x"]],
)
def test_invalid_options_exit_with_2(arguments: list[str], capsys: Output) -> None:
    with pytest.raises(SystemExit) as ended:
        certs(*arguments)
    assert ended.value.code == 2


def test_key_of_a_different_ca_is_rejected(tmp_path: Path, capsys: Output) -> None:
    for name in ("x", "y"):
        assert certs("authority", tmp_path / name) == 0
    (tmp_path / "x" / "authority.key").write_bytes((tmp_path / "y" / "authority.key").read_bytes())
    assert certs("member", tmp_path / "x", "a") == 2
    assert "is not the key of" in capsys.readouterr().err


def test_json_output_names_the_files_and_the_expiry(tmp_path, capsys):
    assert certs("authority", tmp_path, "--name", "shop", "--json") == 0
    created = json.loads(capsys.readouterr().out)
    assert certs("show", created["certificate"], "--json") == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["subject"], shown["not_after"]) == ("CN=shop", created["not_after"])


@pytest.mark.parametrize(
    ("usage", "member", "client"),
    [
        (None, "authenticates member a", "client permission: read"),
        (
            ExtendedKeyUsageOID.SERVER_AUTH,
            "unusable for member a, because the extended key usage lacks clientAuth",
            "unusable client permission: read, because the extended key usage lacks clientAuth",
        ),
        (
            ExtendedKeyUsageOID.CLIENT_AUTH,
            "unusable for member a, because the extended key usage lacks serverAuth",
            "client permission: read",
        ),
    ],
)
def test_show_reports_what_the_key_usage_excludes(usage, member, client, tmp_path, capsys):
    issuer = authority()
    own, names = issuer.certificate, [*names_of("a"), CLIENT_NAME.format(permission="read")]
    builder = x509.CertificateBuilder(
        own.subject,
        own.subject,
        own.public_key(),
        1,
        own.not_valid_before_utc.replace(tzinfo=None),
        own.not_valid_after_utc.replace(tzinfo=None),
    ).add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
    if usage is not None:
        builder = builder.add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
    (path := tmp_path / "a.pem").write_bytes(
        builder.sign(issuer.key, SHA256()).public_bytes(Encoding.PEM)
    )
    assert certs("show", path) == 0
    assert capsys.readouterr().out.splitlines()[1:] == [f"  {member}", f"  {client}"]


def test_show_prints_certificate_names_and_expiry(tmp_path: Path, capsys: Output) -> None:
    assert certs("authority", tmp_path, "--name", "shop") == 0
    assert certs("member", tmp_path, "a", "--host", "::1", "--days", "30") == 0
    assert certs("client", tmp_path, "ops", "--admin") == 0
    capsys.readouterr()
    assert certs("show", tmp_path / "member-a.pem") == 0
    reported = capsys.readouterr().out
    assert re.match(r"CN=a: valid until \d{4}-\d\d-\d\d, 29 days from now\n", reported)
    assert reported.endswith("  authenticates member a\n  host ::1\n")
    assert certs("show", tmp_path / "member-a.pem", "--days", "31") == 1
    assert "29 days from now: renew it" in capsys.readouterr().out
    both = tmp_path / "both.pem"
    both.write_text(
        (tmp_path / "authority.pem").read_text() + (tmp_path / "client-ops.pem").read_text()
    )
    capsys.readouterr()
    assert certs("show", both) == 0
    reported = capsys.readouterr().out
    assert "CN=shop" in reported
    assert "  a certificate authority (CA)\n" in reported
    assert "  client permission: admin\n" in reported
    assert certs("member", tmp_path, "old", "--days", "0") == 0
    capsys.readouterr()
    assert certs("show", tmp_path / "member-old.pem") == 1
    assert "EXPIRED on" in capsys.readouterr().out


@pytest.mark.slow
def test_one_command_creates_the_certificates_of_a_cluster(tmp_path: Path, capsys: Output) -> None:
    held = tmp_path / "new"
    assert certs("cluster", held, "a=10.0.0.1:7001,b=[::2]", "c=c.example.com", "d", "--json") == 0
    bundle = json.loads(capsys.readouterr().out.splitlines()[-1])
    app, browser = files(held, "client-app"), files(held, "client-browser")
    for id, host in zip("abcd", ("10.0.0.1", "::2", "c.example.com", "localhost"), strict=True):
        accepting = strict(files(held, f"member-{id}"), is_server=True)
        seen, shown = handshake(strict(app, is_server=False), accepting, host)
        assert [each for each in "abcd" if app.speaks_for(seen, each)] == [id]
        assert app.permissions(shown) == {Permission.SUBMIT, Permission.READ}
    _, shown = handshake(strict(browser, is_server=False), accepting, "127.0.0.1")
    assert app.permissions(shown) == {Permission.READ}
    password = Path(bundle["password_file"]).read_bytes().strip()
    key, certificate, _ = pkcs12.load_key_and_certificates(
        Path(bundle["pkcs12"]).read_bytes(), password
    )
    assert certificate.public_bytes(Encoding.PEM) == Path(browser.certificate).read_bytes()
    assert key.public_key() == certificate.public_key()
    assert {path.suffix for path in held.iterdir() if path.stat().st_mode & 0o077} <= {".pem"}


@pytest.mark.parametrize("host", ["::1", "fe80::1", "::1:7001"])
def test_ipv6_host_without_brackets_is_refused(tmp_path: Path, capsys: Output, host: str) -> None:
    with pytest.raises(SystemExit):
        certs("cluster", tmp_path, f"a={host}")
    assert "must be in brackets, as in a=[::1]" in capsys.readouterr().err


@pytest.mark.slow
def test_cluster_certificates_are_renewed_together_under_the_same_authority(tmp_path: Path) -> None:
    def contents() -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in tmp_path.iterdir()}

    assert certs("cluster", tmp_path, "a", "b=no..host") == 2
    with pytest.raises(SystemExit):
        certs("cluster", tmp_path, "a", "a")
    assert contents() == {}
    assert certs("cluster", tmp_path, "b") == 0
    before = contents()
    assert certs("cluster", tmp_path, "a", "b") == 2
    assert contents() == before
    assert certs("cluster", tmp_path, "b", "--replace") == 0
    assert dict(contents().items() & before.items()).keys() == {"authority.pem", "authority.key"}


@pytest.mark.slow
def test_replaced_key_is_private_although_the_old_one_was_not(tmp_path: Path) -> None:
    assert main(["certs", "cluster", str(tmp_path), "a"]) == 0
    key = tmp_path / "member-a.key"
    key.chmod(0o644)
    old = key.read_bytes()
    assert main(["certs", "member", str(tmp_path), "a", "--replace"]) == 0
    assert (key.stat().st_mode & 0o777, key.read_bytes() != old) == (0o600, True)


@pytest.mark.parametrize("name", ["shop certs", "ada's", "$HOME;x"])
def test_suggested_command_keeps_the_directory_as_one_argument(name, tmp_path, capsys):
    assert certs("authority", tmp_path / name) == 0
    suggestion = re.search("clusterconsensus certs member .*", capsys.readouterr().out)[0]
    assert suggestion == shlex.join(
        ["clusterconsensus", "certs", "member", f"{tmp_path}/{name}", "ID"]
    )


@pytest.mark.parametrize("data", [b"-----BEGIN X-----\\nAA", b"\x30\x82\1\0\x30\0\0\0"])
def test_suggested_conversion_quotes_the_path(data):
    assert " 'my certs/a.pem'" in fault_in_content("my certs/a.pem", data, CERTIFICATE)


def test_list_of_hosts_gives_a_name_for_each(tmp_path):
    assert certs("authority", tmp_path) == 0
    assert certs("member", tmp_path, "a", "--host", "db1,db2; db3", "--host", "db4") == 0
    issued = x509.load_pem_x509_certificate((tmp_path / "member-a.pem").read_bytes())
    names = issued.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert {"db1", "db2", "db3", "db4"} <= set(names.get_values_for_type(x509.DNSName))
