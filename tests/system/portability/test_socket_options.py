"""Keepalive works with each system's option names, and survives a refusal of the options."""

import errno
import socket
from unittest.mock import Mock

from clusterconsensus.transport.sockets import KEEPALIVE_SECONDS, configure_tcp

MACOS_TCP_KEEPALIVE = 0x10


def test_macos_gets_its_own_option_for_the_idle_time(monkeypatch):
    for name in ("TCP_KEEPIDLE", "TCP_USER_TIMEOUT"):
        monkeypatch.delattr(socket, name, raising=False)
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", MACOS_TCP_KEEPALIVE, raising=False)
    configure_tcp(sock := Mock(), unacked_seconds=1)
    sock.setsockopt.assert_any_call(socket.IPPROTO_TCP, MACOS_TCP_KEEPALIVE, KEEPALIVE_SECONDS)
    sock.setsockopt.assert_any_call(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)


def test_refused_option_does_not_prevent_the_others():
    """macOS refuses to set an option of a socket that its peer has reset."""
    sock = Mock()
    sock.setsockopt.side_effect = OSError(errno.EINVAL, "reset")
    configure_tcp(sock)
    sock.setsockopt.assert_any_call(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
