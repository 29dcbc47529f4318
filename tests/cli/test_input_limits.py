"""Huge and endless input is refused quickly, with the limit and the usual exit status."""

import io
import os
import sys
import threading
import tracemalloc
from pathlib import Path

import pytest

from clusterconsensus import Tls, TransportError
from clusterconsensus.cli.commands import kv
from clusterconsensus.cli.main import main
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.store.model.limits import MAX_VALUE_BYTES
from clusterconsensus.sync import Store
from clusterconsensus.transport.certificate_files import MAX_PEM_BYTES
from clusterconsensus.util import limited_input
from tests.harness.ports import Ports

MIB = 2**20
LIMIT = "larger than the limit of 64 MiB"


def make_huge(path):
    with open(path, "ab") as file:
        file.truncate(1024 * MIB)  # sparse
    return str(path)


@pytest.fixture
def huge(tmp_path):
    return make_huge(tmp_path / "huge")


@pytest.fixture
def pipe(tmp_path, monkeypatch):
    monkeypatch.setattr(limited_input, "WRITER_SECONDS", 0.01)
    os.mkfifo(tmp_path / "pipe")
    return str(tmp_path / "pipe")


@pytest.fixture
def files(tmp_path):
    """The certificate, key and authority of a member."""
    assert main(["certs", "authority", str(tmp_path)]) == 0
    assert main(["certs", "member", str(tmp_path), "a"]) == 0
    names = {"certificate": "member-a.pem", "key": "member-a.key", "authority": "authority.pem"}
    return {option: str(tmp_path / name) for option, name in names.items()}


class Endless(io.RawIOBase):
    """Some bytes, and then zeros."""

    def __init__(self, first=b""):
        self.first, self.count = io.BytesIO(first), 0

    def readable(self):
        return True

    def readinto(self, buffer):
        size = self.first.readinto(buffer) or len(buffer)
        self.count += size
        assert self.count < 16 * MIB, "the command reads on"
        return size


def endless_input(monkeypatch, first=b""):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(Endless(first))))


def peak_bytes(call):
    tracemalloc.start()
    try:
        return call(), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_endless_value_is_rejected_before_any_connection(monkeypatch, capsys):
    endless_input(monkeypatch)
    monkeypatch.delattr(kv, "run_with_store")
    assert main(["kv", "put", "key", "-"]) == 4
    assert "standard input: it is larger than the limit of 1.5 MiB" in capsys.readouterr().err


def test_value_of_exactly_the_limit_is_read(monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(bytes(MAX_VALUE_BYTES))))
    assert len(kv._value("-")) == MAX_VALUE_BYTES


def test_closed_input_is_an_invalid_option(monkeypatch):
    monkeypatch.setattr(sys, "stdin", None)
    assert main(["kv", "put", "key", "-"]) == 2


@pytest.mark.slow
def test_certs_show_refuses_a_huge_file_a_device_and_a_pipe_without_a_writer(huge, pipe, capsys):
    for path, text in (huge, LIMIT), ("/dev/zero", LIMIT), (pipe, "the file is empty"):
        assert main(["certs", "show", path]) == 2
        assert text in capsys.readouterr().err


def test_certs_show_reads_a_pipe(files, pipe, monkeypatch, capsys):
    def write():
        with open(pipe, "wb") as target, open(files["certificate"], "rb") as source:
            target.write(source.read())

    monkeypatch.setattr(limited_input, "WRITER_SECONDS", 60)
    writer = threading.Thread(target=write)
    writer.start()
    assert main(["certs", "show", pipe]) == 0
    writer.join()
    assert "valid until" in capsys.readouterr().out


@pytest.mark.parametrize("name", ["authority.pem", "authority.key"])
@pytest.mark.slow
def test_huge_authority_issues_nothing(files, tmp_path, capsys, name):
    make_huge(tmp_path / name)
    assert main(["certs", "member", str(tmp_path), "b"]) == 2
    assert f"{name} cannot be read: it is {LIMIT}" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("option", ["certificate", "key", "authority"])
def test_tls_refuses_a_huge_file_a_device_and_an_empty_pipe(files, huge, pipe, option):
    for path, text in (huge, LIMIT), ("/dev/zero", LIMIT), (pipe, "must repeat its content"):
        with pytest.raises(TransportError, match=f"^{path} cannot be used for TLS: .*{text}"):
            Tls(**files | {option: path}).client_context()


@pytest.mark.parametrize("option", ["certificate", "key", "authority"])
def test_tls_reads_a_pipe_that_a_secret_manager_serves(files, pipe, monkeypatch, option):
    def serve():
        while not is_done.is_set():
            with open(pipe, "wb") as target:
                target.write(content)
                os.mkfifo(f"{pipe}.next")  # or a slow reader would get the content twice
                os.replace(f"{pipe}.next", pipe)

    monkeypatch.setattr(limited_input, "WRITER_SECONDS", 60)
    content = Path(files[option]).read_bytes()
    is_done = threading.Event()
    writer = threading.Thread(target=serve, daemon=True)
    writer.start()
    assert Tls(**files | {option: pipe}).pem() == Tls(**files).pem()
    is_done.set()
    with open(pipe, "r+b", buffering=0):
        writer.join()


@pytest.mark.slow
def test_tls_accepts_an_authority_of_several_megabytes(files):
    expected = Tls(**files).pem()
    with open(files["authority"], "ab") as file:
        file.write(b"# a description of the CA\n" * 200_000)
    assert Tls(**files).pem() == expected


@pytest.mark.slow
def test_file_that_grows_beyond_the_limit_leaves_the_loaded_certificate_in_use(files):
    tls = Tls(**files)
    loaded = tls.pem()
    os.truncate(files["certificate"], MAX_PEM_BYTES + 1)
    assert tls.pem() is loaded


def test_huge_story_is_refused(huge, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["simulate", "--story", huge])
    assert "larger than the limit of 4 MiB" in capsys.readouterr().err


@pytest.fixture
def directory(tmp_path):
    path = tmp_path / "data"
    ports = Ports()
    try:
        with Store("a", members={"a": ports.take()}, directory=path) as store:
            store.put("key", "value")
    finally:
        ports.close()
    return path


def test_backup_stream_is_read_only_until_it_is_invalid(directory, tmp_path, monkeypatch, capsys):
    backup = tmp_path / "backup"
    assert main(["snapshot", "save", str(directory), str(backup)]) == 0
    for first in b"", backup.read_bytes():
        endless_input(monkeypatch, first)
        assert main(["snapshot", "inspect", "-"]) == 1
        assert "standard input" in capsys.readouterr().err


def test_backup_from_a_device_or_a_pipe_without_a_writer_is_refused(pipe, capsys):
    for path in "/dev/zero", pipe:
        assert main(["snapshot", "inspect", path]) == 1
        assert f"{path}: " in capsys.readouterr().err


@pytest.mark.slow
def test_huge_identity_is_corrupt_without_being_read(directory, capsys):
    make_huge(directory / "identity")
    status, peak = peak_bytes(lambda: main(["inspect", str(directory)]))
    assert (status, peak < 64 * MIB) == (1, True)
    assert "the identity is corrupt" in capsys.readouterr().out


def test_huge_record_is_ignored_without_being_read(huge):
    record, peak = peak_bytes(lambda: records.read(RealFiles(), huge, records.Quarantine))
    assert (record, peak < MIB) == (None, True)
