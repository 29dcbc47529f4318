"""Unix sockets in a folder whose path is too long for an address, with and without ``/proc``."""

import os
import socket
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from clusterconsensus.transport.asgi.listener import listen_unix
from clusterconsensus.transport.unix_paths import MAX_SOCKET_PATH_BYTES, call_with_path
from tests.support.resources import descriptors


@pytest.fixture(params=["native", "link"])
def folder(request, tmp_path, monkeypatch):
    if request.param == "link":
        monkeypatch.delattr(os, "O_PATH", raising=False)
    (folder := tmp_path / ("é" * 60)).mkdir()
    return folder


def test_threads_reach_their_own_sockets_which_stay_in_their_folders(folder):
    def visit(number):
        (own := folder / str(number)).mkdir()
        with listen_unix(f"{own}/s") as server, socket.socket(socket.AF_UNIX) as client:
            call_with_path(client.connect, f"{own}/s")
            server.accept()[0].close()
        return (own / "s").lstat().st_mode

    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(visit, range(40))) == {stat.S_IFSOCK | 0o600}


@pytest.mark.parametrize("name", ["s", "absent/s"])
def test_missing_socket_raises_the_usual_error_and_leaks_no_descriptor(folder, name):
    before = descriptors()
    with socket.socket(socket.AF_UNIX) as client, pytest.raises(FileNotFoundError):
        call_with_path(client.connect, f"{folder}/{name}")
    assert descriptors() <= before


@pytest.mark.parametrize("folder", ["link"], indirect=True)
def test_link_is_private_and_is_removed_after_an_interruption(folder):
    def interrupt(path):
        private = Path(path).parent.parent
        raise KeyboardInterrupt(private, stat.S_IMODE(private.stat().st_mode))

    with pytest.raises(KeyboardInterrupt) as raised:
        call_with_path(interrupt, f"{folder}/s")
    private, mode = raised.value.args
    assert (mode, private.exists(), folder.exists()) == (0o700, False, True)


def test_only_a_path_above_the_limit_in_bytes_gets_an_alias():
    longest, used = "/" + "é" * (MAX_SOCKET_PATH_BYTES // 2), []
    call_with_path(used.append, longest)
    call_with_path(used.append, longest + "s")
    assert used[0] == longest
    assert used[1] != longest + "s"
