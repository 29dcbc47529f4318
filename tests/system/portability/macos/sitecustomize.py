"""Limits CPython on Linux to what it offers on macOS. ``run`` puts this file on ``PYTHONPATH``.

This imitates neither the kernel (kqueue, socket buffers, the file system) nor BSD's tools, and it
does not affect C extensions.
"""

import errno
import fcntl
import importlib
import os
import selectors
import socket
import subprocess
import sys
import sysconfig
import time
import types

LINUX_ONLY = {
    "os": "O_DIRECT O_PATH O_TMPFILE copy_file_range eventfd fdatasync getrandom getresuid "
    "getxattr listxattr memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate removexattr "
    "sched_getaffinity sched_setaffinity setns setresuid setxattr splice unshare",
    "resource": "RUSAGE_THREAD prlimit",
    "select": "epoll",
    "signal": "SIGPWR SIGRTMAX SIGRTMIN pidfd_send_signal sigtimedwait sigwaitinfo",
    "socket": "MSG_NOSIGNAL SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED TCP_CORK TCP_INFO TCP_KEEPIDLE "
    "TCP_QUICKACK TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}

MAX_SOCKET_PATH_BYTES = 103
MAX_BACKLOG = 128
FULL_SYNC_SECONDS = 0.02
SUSPENDED_SECONDS = 200_000.0


def remove_linux_names():
    for module_name, names in LINUX_ONLY.items():
        namespace = vars(importlib.import_module(module_name))
        for name in names.split():
            namespace.pop(name, None)
            if name in namespace.get("__all__", ()):
                namespace["__all__"].remove(name)
    selectors.DefaultSelector = selectors.PollSelector
    if hasattr(os, "process_cpu_count"):  # on Linux it calls ``sched_getaffinity``
        os.process_cpu_count = os.cpu_count


def rename_platform():
    """Load the modules that would look for files of macOS, and then change the name."""
    sysconfig.get_config_vars()
    for name in ("ctypes.util", "uuid"):
        importlib.import_module(name)
    proxies = sys.modules["_scproxy"] = types.ModuleType("_scproxy")  # urllib imports it
    vars(proxies).update(_get_proxy_settings=dict, _get_proxies=dict)
    sys.platform = "darwin"


def add_full_sync():
    """Add ``F_FULLFSYNC``, which waits for the drive."""
    original = fcntl.fcntl

    def control(descriptor, command, *arguments):
        if command != fcntl.F_FULLFSYNC:
            return original(descriptor, command, *arguments)
        os.fsync(descriptor)
        time.sleep(FULL_SYNC_SECONDS)
        return 0

    fcntl.F_FULLFSYNC, fcntl.fcntl = 51, control


def separate_clocks():
    """Make ``CLOCK_MONOTONIC`` count a past suspension, which ``time.monotonic`` does not."""
    original = time.clock_gettime

    def clock_gettime(clock):
        return original(clock) + (SUSPENDED_SECONDS if clock == time.CLOCK_MONOTONIC else 0)

    time.clock_gettime = clock_gettime


def restrict_sockets():
    """Allow only short paths, a short backlog and one loopback address."""
    original = socket.SocketType

    def check(sock, address):
        if sock.family == socket.AF_UNIX and len(os.fsencode(address)) > MAX_SOCKET_PATH_BYTES:
            raise OSError("AF_UNIX path too long")
        is_loopback = sock.family == socket.AF_INET and address[0].startswith("127.")
        if is_loopback and address[0] != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, "Can't assign requested address")

    def bind(sock, address):
        check(sock, address)
        original.bind(sock, address)

    def connect(sock, address):
        check(sock, address)
        try:
            original.connect(sock, address)
        except BlockingIOError:
            if sock.family == socket.AF_UNIX:  # the backlog is full
                raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused") from None
            raise

    def listen(sock, backlog=MAX_BACKLOG):
        original.listen(sock, min(backlog, MAX_BACKLOG))

    socket.socket.bind, socket.socket.connect, socket.socket.listen = bind, connect, listen


def include_isolated_children():
    """Drop the options ``-I -S``, with which the supervisor of ``lock`` would skip this file."""
    original = subprocess.Popen.__init__

    def start(process, args, *more, **options):
        if isinstance(args, list | tuple) and list(args[:3]) == [sys.executable, "-I", "-S"]:
            args = [sys.executable, "-P", *args[3:]]
        original(process, args, *more, **options)

    subprocess.Popen.__init__ = start


remove_linux_names()
include_isolated_children()
rename_platform()
add_full_sync()
separate_clocks()
restrict_sockets()
