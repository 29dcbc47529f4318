"""Forwards the event streams of the other members' admin listeners.

A browser thus needs only one host, and the other members are contacted only while a client is
connected. Importing this module is slow, because it imports aiohttp.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Callable, Mapping
from urllib.parse import urlsplit

import aiohttp
import msgspec

from clusterconsensus.admin.event_stream import Put, encode
from clusterconsensus.admin.history import History
from clusterconsensus.client.sse import ExpiredError, FollowError, follow, session_to_members
from clusterconsensus.errors import ParticipantClosedError
from clusterconsensus.monitoring.health import Finding
from clusterconsensus.transport.tls import Tls

RETRY_SECONDS = 1.0
"""The interval between connection attempts, and between checks for membership changes."""

_CLUSTER_ID = re.compile(rb'"cluster_id":"([^"]*)"')

Others = Callable[[], Mapping[str, str]]


async def relay_all(
    history: History,
    others: Others,
    tls: Tls | None,
    context: ssl.SSLContext | None,
    put: Put,
) -> None:
    """Forward the event streams of all other current members until cancelled.

    Arguments:
        history: The history of the local participant.
        others: Returns the URLs of the other members' streams, by id. It is called repeatedly,
            because the membership can change.
        tls, context: See ``session_to_members``.
    """
    cluster = history.participant.cluster

    def own_id() -> str:
        try:
            return history.participant.status().cluster_id
        except ParticipantClosedError:
            return ""

    async with session_to_members(tls, context) as session, asyncio.TaskGroup() as group:
        relays: dict[tuple[str, str], asyncio.Task[None]] = {}
        while True:
            wanted = others().items()
            for gone in relays.keys() - wanted:
                relays.pop(gone).cancel()
            for member, url in wanted - relays.keys():
                source = {"cluster": cluster, "member": member}
                relays[member, url] = group.create_task(_relay(session, url, source, put, own_id))
            await asyncio.sleep(RETRY_SECONDS)


def _other_cluster(state: bytes, own_id: str) -> str:
    """Return the cluster id in a ``state`` event if it differs from ``own_id``, else an empty
    string.
    """
    found = _CLUSTER_ID.search(state)
    text = "" if found is None else found[1].decode()
    return text if own_id and text != own_id else ""


async def _relay(
    session: aiohttp.ClientSession,
    url: str,
    source: Mapping[str, str],
    put: Put,
    own_id: Callable[[], str],
) -> None:
    """Forward one member's events until cancelled, and reconnect after each failure.

    Arguments:
        own_id: Returns the local cluster's id, to detect another cluster with the same name.
    """
    beginning = b"data: " + msgspec.json.encode(source).removesuffix(b"}")
    address = urlsplit(url).netloc
    while True:
        reason, found = "the connection was closed", []
        early: list[bytes] | None = []
        try:
            async for event in follow(session, url, {"cluster": source["cluster"], "alone": "1"}):
                if beginning not in event:
                    raise FollowError(
                        "a different member responded: specify the admin address of "
                        f"{source['member']} (others=, serve --others)"
                    )
                if early is None:
                    await put(event)
                    continue
                early.append(event)
                if event.startswith(b"event: history\n"):
                    continue  # a history event has no cluster id, so wait for the first state
                if other := _other_cluster(event, own_id()):
                    reason = f"this is a member of another cluster {source['cluster']!r} ({other})"
                    found = [Finding("error", f"{source['member']} at {address}: {reason}")]
                    break
                for held in early:
                    await put(held)
                early = None
        except FollowError as error:
            reason = str(error)
            if isinstance(error, ExpiredError):
                text = f"{source['member']}: its certificate has expired: replace the files"
                found = [Finding("error", text)]
        await put(encode("silent", source, reason=f"{address}: {reason}", findings=found))
        await asyncio.sleep(RETRY_SECONDS)
