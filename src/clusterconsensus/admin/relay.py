"""Passes on what the listeners of the other members tell.

They are asked for their own streams (``event_stream``). So a browser speaks to one host only, and
nobody is asked while nobody looks. To import this takes long, because aiohttp does.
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

AGAIN_SECONDS = 1.0
"""Between two attempts to reach a listener, and between two looks at who is a member."""

_CLUSTER_ID = re.compile(rb'"cluster_id":"([^"]*)"')

Others = Callable[[], Mapping[str, str]]


async def relay_all(
    history: History,
    others: Others,
    tls: Tls | None,
    context: ssl.SSLContext | None,
    put: Put,
) -> None:
    """Pass on the streams of all other members, whoever these are, for ever.

    Arguments:
        history: The participant here.
        others: The addresses of the other members' streams, by id; asked again and again, because
            members come and go.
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
                whose = {"cluster": cluster, "member": member}
                relays[member, url] = group.create_task(_relay(session, url, whose, put, own_id))
            await asyncio.sleep(AGAIN_SECONDS)


def _other_cluster(state: bytes, own_id: str) -> str:
    """The id of the cluster that a member speaks of, if it is another than here."""
    found = _CLUSTER_ID.search(state)
    told = "" if found is None else found[1].decode()
    return told if own_id and told != own_id else ""


async def _relay(
    session: aiohttp.ClientSession,
    url: str,
    whose: Mapping[str, str],
    put: Put,
    own_id: Callable[[], str],
) -> None:
    """Pass on what the listener of another member tells of that member, and try again for ever.

    Arguments:
        own_id: The id of the cluster here: another one may have the same name.
    """
    beginning = b"data: " + msgspec.json.encode(whose).removesuffix(b"}")
    address = urlsplit(url).netloc
    while True:
        reason, found = "the connection was closed", []
        early: list[bytes] | None = []
        try:
            async for event in follow(session, url, {"cluster": whose["cluster"], "alone": "1"}):
                if beginning not in event:
                    raise FollowError(
                        "another member answers there: tell this listener where that of "
                        f"{whose['member']} is (others=, serve --others)"
                    )
                if early is None:
                    await put(event)
                    continue
                early.append(event)
                if event.startswith(b"event: history\n"):
                    continue  # it does not say of which cluster it is
                if other := _other_cluster(event, own_id()):
                    reason = f"this is a member of another cluster {whose['cluster']!r} ({other})"
                    found = [Finding("error", f"{whose['member']} at {address}: {reason}")]
                    break
                for held in early:
                    await put(held)
                early = None
        except FollowError as error:
            reason = str(error)
            if isinstance(error, ExpiredError):
                told = f"{whose['member']}: its certificate has expired: replace the files"
                found = [Finding("error", told)]
        await put(encode("silent", whose, reason=f"{address}: {reason}", findings=found))
        await asyncio.sleep(AGAIN_SECONDS)
