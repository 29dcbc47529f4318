"""Removes what CPython lacks on Windows, in each interpreter that has this folder on its path."""

import asyncio
import faulthandler
import functools
import importlib
import os
import select
import signal
import socket
import sys
import time

LACKING = {
    asyncio: "open_unix_connection start_unix_server",
    faulthandler: "register unregister",
    os: "O_DIRECTORY O_NOFOLLOW O_PATH POSIX_SPAWN_DUP2 POSIX_SPAWN_OPEN WNOHANG fchmod fdatasync "
    "fork forkpty geteuid getpgrp getsid getuid killpg posix_fallocate posix_spawn pread pwrite "
    "register_at_fork sched_getaffinity setsid statvfs sync uname",
    select: "POLLIN poll",
    signal: "SIGALRM SIGCHLD SIGCONT SIGHUP SIGPWR SIGQUIT SIGKILL SIGSTOP SIGUSR1 SIGUSR2 "
    "SIGVTALRM",
    socket: "AF_UNIX MSG_NOSIGNAL SO_REUSEPORT TCP_INFO TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_REALTIME clock_gettime",
}

for name in ("ctypes", "multiprocessing", "uuid"):  # their Unix variants need those names
    importlib.import_module(name)
socket.socketpair = functools.partial(socket.socketpair, socket.AF_UNIX)
for name in ("fcntl", "grp", "pwd", "resource", "termios", "uvloop"):
    sys.modules[name] = None
for module, names in LACKING.items():
    for name in names.split():
        vars(module).pop(name, None)
if hasattr(os, "process_cpu_count"):  # on Linux it calls ``sched_getaffinity``
    os.process_cpu_count = os.cpu_count
del asyncio.SelectorEventLoop.add_signal_handler, asyncio.SelectorEventLoop.remove_signal_handler
sys.stdout.reconfigure(encoding="cp1252")
