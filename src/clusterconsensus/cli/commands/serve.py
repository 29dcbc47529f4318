"""``clusterconsensus serve``: run a store member as a standalone server."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import difflib
import itertools
import logging
import math
import os
import re
import signal
import socket
import sys
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import msgspec

from clusterconsensus.cli.exit_deadline import ExitDeadline
from clusterconsensus.clock import is_uvloop
from clusterconsensus.errors import ConsensusError, SettingsError
from clusterconsensus.paths import expand_home
from clusterconsensus.settings import Settings
from clusterconsensus.storage import disk_thread
from clusterconsensus.storage.identity import IDENTITY
from clusterconsensus.store import Store
from clusterconsensus.store.member.housekeeping import HistoryRetention
from clusterconsensus.transport.tcp import TcpTransport
from clusterconsensus.transport.tls import Tls

FAILED = 1
INVALID_OPTIONS = 2

STOP_SECONDS = 9.0
"""How long a clean shutdown may take before the process exits anyway, which loses no data."""

MIN_UVLOOP = (0, 21)
"""The lower bound of the extra ``fast``. Another package may have installed an older uvloop."""

_log = logging.getLogger("clusterconsensus.serve")


def run(options: argparse.Namespace) -> int:
    """Serve until a signal arrives or the member fails. Return the exit status."""
    logging.basicConfig(
        level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s", stream=sys.stderr
    )
    logging.getLogger("uvicorn").setLevel(logging.WARNING)
    from clusterconsensus.admin import Admin

    try:
        _check_ports(options)
        _check_directory(Path(expand_home(options.directory)))
        tls = _tls(options)
        settings = _settings(options.set)
        own = options.members.get(options.name)
        if own is None:
            raise SettingsError(
                f"member {options.name!r} is not among --members: {', '.join(options.members)}; "
                "select one of them with --name"
            )
        store = Store(
            options.name,
            members=options.members,
            directory=options.directory,
            cluster=options.cluster,
            settings=settings,
            window=_retention(options),
            quota_bytes=options.quota,
            transport=TcpTransport(
                options.listen or own, tls=tls, settings=settings, plain_text=options.plain_text
            ),
        )
        admin = Admin(
            store.participant,
            address=options.client,
            tls=tls,
            plain_text=options.plain_text,
            probe_address=options.probes,
            others=options.others,
        )
        front = _etcd(options, store, tls)
    except ConsensusError as error:
        message = str(error).replace(
            "the transport tls=Tls(...)", "--certificate, --key and --authority"
        )
        message = message.replace("plain_text=True", "--plain-text")
        sys.stderr.write(f"clusterconsensus: {message}\n")
        return INVALID_OPTIONS
    deadline = ExitDeadline(STOP_SECONDS, FAILED)
    try:
        with asyncio.Runner(loop_factory=_new_event_loop) as runner:
            runner.run(_serve(store, admin, front, deadline))
    except ConsensusError as error:
        _log.error("the member stopped: %s", error)
        return FAILED
    finally:
        deadline.cancel()
    return 0


def _new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a uvloop loop, or the standard loop if uvloop is disabled, missing or too old."""
    if os.environ.get(disk_thread.VARIABLE) == "0":
        return asyncio.SelectorEventLoop()
    try:
        import uvloop
    except ImportError:
        return asyncio.SelectorEventLoop()
    if tuple(map(int, re.findall(r"\d+", getattr(uvloop, "__version__", "")))) < MIN_UVLOOP:
        return asyncio.SelectorEventLoop()
    return uvloop.new_event_loop()


def _check_ports(options: argparse.Namespace) -> None:
    """Raise ``SettingsError`` if two listeners have the same address."""
    peer = "listen" if options.listen else "members"
    listeners = {peer: options.listen or options.members.get(options.name)}
    listeners |= {name: getattr(options, name) for name in ("client", "etcd", "probes")}
    for (first, address), (second, other) in itertools.combinations(listeners.items(), 2):
        if address and address == other and not address.endswith(":0"):
            raise SettingsError(f"--{first} and --{second} both use {address}; each needs a port")


def _check_directory(directory: Path) -> None:
    """Refuse to start an empty store on etcd's data, which clients would see as data loss."""
    if os.path.exists(directory / "member/snap/db") and not os.path.exists(directory / IDENTITY):
        raise SettingsError(
            f"{directory} contains etcd's data, which a store cannot read: use another "
            "--directory, and copy the keys with 'etcdctl make-mirror'"
        )


def _etcd(
    options: argparse.Namespace, store: Store, tls: Tls | None
) -> AbstractAsyncContextManager[Any]:
    """Return the etcd port, or a context that does nothing without ``--etcd``."""
    if not options.etcd:
        for name, value in vars(options).items():
            if name.startswith("etcd_") and value:
                raise SettingsError(f"--{name.replace('_', '-')} requires --etcd")
        return contextlib.nullcontext()
    from clusterconsensus.etcd.front import PROGRESS_SECONDS, EtcdFront

    allow: dict[str, list[str]] = {}
    for name, permissions in options.etcd_allow or ():
        allow.setdefault(name, []).extend(permissions)
    interval = options.etcd_progress_interval
    return EtcdFront(
        store,
        options.etcd,
        tls=tls,
        plain_text=options.plain_text,
        advertise=options.etcd_advertise or (),
        allow=allow,
        allow_tls12=options.etcd_allow_tls12,
        progress_seconds=PROGRESS_SECONDS if interval is None else interval,
    )


def _retention(options: argparse.Namespace) -> HistoryRetention:
    given = {
        "revisions": options.history_revisions,
        "seconds": options.history_age,
        "bytes": options.history_size,
    }
    limits: dict[str, Any] = {
        name: None if limit == math.inf else limit
        for name, limit in given.items()
        if limit is not None or options.no_auto_compaction
    }
    return HistoryRetention(**limits)


def _tls(options: argparse.Namespace) -> Tls | None:
    files = {name: getattr(options, name) for name in ("certificate", "key", "authority")}
    missing = [f"--{name}" for name, file in files.items() if not file]
    if len(missing) == len(files):
        return None
    if missing:
        raise SettingsError(f"TLS needs {' and '.join(missing)}, too")
    return Tls(**files)


def _settings(given: list[tuple[str, str]]) -> Settings:
    """Return the settings given as ``NAME=VALUE``.

    Raises:
        SettingsError: a name is unknown or a value is invalid.
    """
    unknown = [name for name, _ in given if name not in Settings.__struct_fields__]
    if unknown:
        similar = difflib.get_close_matches(unknown[0], Settings.__struct_fields__, n=1)
        hint = f"did you mean {similar[0]}?" if similar else "docs/settings.md lists all settings"
        raise SettingsError(f"there is no setting {unknown[0]!r}; {hint}")
    for name, value in given:
        try:
            msgspec.convert({name: value}, Settings, strict=False)
        except msgspec.ValidationError as error:
            reason = str(error).partition(" - at")[0]
            raise SettingsError(f"--set {name}={value}: {reason}") from None
    return msgspec.convert(dict(given), Settings, strict=False).validate()


async def _serve(
    store: Store, admin: Any, front: AbstractAsyncContextManager[Any], deadline: ExitDeadline
) -> None:
    """Run the member until a signal arrives or it stops by itself."""
    loop = asyncio.get_running_loop()
    stop_requested = asyncio.Event()

    def stop() -> None:
        deadline.start()
        stop_requested.set()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)  # a second signal ends the process at once

    def on_signal() -> None:
        stop()
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # KeyboardInterrupt would wait for cleanup

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_signal)
    _log.info("the event loop is %s", "uvloop" if is_uvloop(loop) else "asyncio")
    async with admin, contextlib.AsyncExitStack() as fronts:
        await store.start()
        etcd = await fronts.enter_async_context(front)
        member = store.participant.member
        _log.info(
            "member %s started: peer address %s, client address %s%s",
            member.id,
            member.address,
            admin.address,
            "" if etcd is None else f", etcd address {etcd.address}",
        )
        notify_service_manager(f"READY=1\nSTATUS=member {member.id} is running")
        closed = asyncio.ensure_future(store.participant.wait_closed())
        stopping = asyncio.ensure_future(stop_requested.wait())
        try:
            await asyncio.wait((closed, stopping), return_when=asyncio.FIRST_COMPLETED)
        finally:
            notify_service_manager("STOPPING=1")
            stopping.cancel()
            stop()
            await fronts.aclose()
            await store.aclose()
        await closed


def notify_service_manager(text: str) -> None:
    """Report the service's state to ``NOTIFY_SOCKET``, where systemd listens (sd_notify)."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):  # in Linux's abstract namespace
        address = "\0" + address[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock, contextlib.suppress(OSError):
        sock.sendto(text.encode(), address)
