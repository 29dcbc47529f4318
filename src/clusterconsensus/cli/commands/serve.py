"""``clusterconsensus serve``: a member of a store as a program of its own."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import os
import signal
import socket
import sys
from contextlib import AbstractAsyncContextManager
from typing import Any

import msgspec

from clusterconsensus.cli.exit_deadline import ExitDeadline
from clusterconsensus.errors import ConsensusError, SettingsError
from clusterconsensus.settings import Settings
from clusterconsensus.store import Store
from clusterconsensus.transport.address import format_address, parse_address
from clusterconsensus.transport.tcp import TcpTransport
from clusterconsensus.transport.tls import Tls

TROUBLE = 1
WRONG_OPTIONS = 2

STOP_SECONDS = 9.0
"""How long an orderly end may take before it is cut short; nothing is lost by that."""

_log = logging.getLogger("clusterconsensus.serve")


def run(options: argparse.Namespace) -> int:
    """Serve until somebody ends it; returns the exit status."""
    logging.basicConfig(
        level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s", stream=sys.stderr
    )
    from clusterconsensus.admin import Admin

    try:
        tls = _tls(options)
        settings = _settings(options.set)
        own = options.members.get(options.name)
        if own is None:
            raise SettingsError(
                f"member {options.name!r} is not among --members: {', '.join(options.members)}; "
                "say with --name which of them this one is"
            )
        store = Store(
            options.name,
            members=options.members,
            directory=options.directory,
            cluster=options.cluster,
            settings=settings,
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
        told = str(error).replace(
            "the transport tls=Tls(...)", "--certificate, --key and --authority"
        )
        told = told.replace("plain_text=True", "--plain-text")
        sys.stderr.write(f"clusterconsensus: {told}\n")
        return WRONG_OPTIONS
    deadline = ExitDeadline(STOP_SECONDS, TROUBLE)
    try:
        asyncio.run(_serve(store, admin, front, deadline))
    except ConsensusError as error:
        _log.error("ended: %s", error)
        return TROUBLE
    finally:
        deadline.cancel()
    return 0


def _etcd(
    options: argparse.Namespace, store: Store, tls: Tls | None
) -> AbstractAsyncContextManager[Any]:
    """What answers clients of etcd, where that is asked for."""
    if not options.etcd:
        return contextlib.nullcontext()
    from clusterconsensus.etcd.front import EtcdFront

    host, port = parse_address(options.etcd)
    if host in ("0.0.0.0", "::"):  # where it listens is not where it is reached
        host, _ = parse_address(store.participant.member.address)
    scheme = "http" if tls is None else "https"
    store.client_addresses = (f"{scheme}://{format_address(host, port)}",)
    return EtcdFront(store, options.etcd, tls=tls, plain_text=options.plain_text)


def _tls(options: argparse.Namespace) -> Tls | None:
    files = {name: getattr(options, name) for name in ("certificate", "key", "authority")}
    missing = [f"--{name}" for name, file in files.items() if not file]
    if len(missing) == len(files):
        return None
    if missing:
        raise SettingsError(f"TLS needs {' and '.join(missing)}, too")
    return Tls(**files)


def _settings(given: list[tuple[str, str]]) -> Settings:
    """Settings from ``NAME=VALUE``.

    Raises:
        SettingsError: one is not known, or its value makes no sense.
    """
    unknown = [name for name, _ in given if name not in Settings.__struct_fields__]
    if unknown:
        raise SettingsError(f"there is no setting {unknown[0]!r}; docs/settings.md has them all")
    for name, value in given:
        try:
            msgspec.convert({name: value}, Settings, strict=False)
        except msgspec.ValidationError as error:
            wanted = str(error).partition(" - at")[0]
            raise SettingsError(f"--set {name}={value}: {wanted}") from None
    return msgspec.convert(dict(given), Settings, strict=False).validate()


async def _serve(
    store: Store, admin: Any, front: AbstractAsyncContextManager[Any], deadline: ExitDeadline
) -> None:
    """Run the member until a signal comes or it ends by itself."""
    loop = asyncio.get_running_loop()
    asked = asyncio.Event()

    def stop() -> None:
        deadline.start()
        asked.set()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)  # a second signal ends the process at once

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop)
    async with admin, contextlib.AsyncExitStack() as fronts:
        await store.start()
        await fronts.enter_async_context(front)
        member = store.participant.member
        _log.info(
            "member %s takes part at %s, and answers clients at %s",
            member.id,
            member.address,
            admin.address,
        )
        tell_service_manager(f"READY=1\nSTATUS=member {member.id} takes part")
        closed = asyncio.ensure_future(store.participant.wait_closed())
        stopping = asyncio.ensure_future(asked.wait())
        try:
            await asyncio.wait((closed, stopping), return_when=asyncio.FIRST_COMPLETED)
        finally:
            tell_service_manager("STOPPING=1")
            stopping.cancel()
            stop()
            await fronts.aclose()
            await store.aclose()
        await closed


def tell_service_manager(text: str) -> None:
    """Tell systemd, or whoever listens at ``NOTIFY_SOCKET``, how this service is (sd_notify)."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):  # in Linux's abstract namespace
        address = "\0" + address[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as told, contextlib.suppress(OSError):
        told.sendto(text.encode(), address)
