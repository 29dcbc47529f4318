"""Forwards the event streams of the other members' admin listeners.

A browser thus needs only one host, and the other members are contacted only while a client is
connected.
"""

import asyncio
import re
import ssl
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing

import msgspec

from clusterconsensus.admin.event_stream import Put, encode
from clusterconsensus.admin.history import History
from clusterconsensus.client.admin import AdminClient, ExpiredError, NoResponseError
from clusterconsensus.errors import ConsensusError, ParticipantClosedError
from clusterconsensus.monitoring.findings import Finding, Rank
from clusterconsensus.transport.tls import Tls

RETRY_SECONDS = 1.0
"""The interval between connection attempts, and between checks for membership changes."""

_CLUSTER_ID = re.compile(rb'"cluster_id":"([^"]*)"')

type Others = Callable[[], Mapping[str, str]]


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
        others: Returns the addresses of the other members' listeners, by id. It is called
            repeatedly, because the membership can change.
        tls, context: See ``AdminClient``.
    """
    cluster = history.participant.cluster

    def own_id() -> str:
        try:
            return history.participant.status().cluster_id
        except ParticipantClosedError:
            return ""

    async def follow(address: str) -> AsyncGenerator[bytes]:
        query = {"cluster": cluster, "alone": "1"}
        async with (
            AdminClient([address], cluster, tls, RETRY_SECONDS, context) as client,
            aclosing(client.follow(address, query)) as events,
        ):
            async for event in events:
                yield event

    async with asyncio.TaskGroup() as group:
        relays: dict[tuple[str, str], asyncio.Task[None]] = {}
        while True:
            wanted = others().items()
            for gone in relays.keys() - wanted:
                relays.pop(gone).cancel()
            for member, address in wanted - relays.keys():
                source = {"cluster": cluster, "member": member}
                relay = _relay(follow, address, source, put, own_id)
                relays[member, address] = group.create_task(relay)
            await asyncio.sleep(RETRY_SECONDS)


def _other_cluster(state: bytes, own_id: str) -> str:
    """Return the cluster id in a ``state`` event if it differs from ``own_id``, else an empty
    string.
    """
    found = _CLUSTER_ID.search(state)
    text = "" if found is None else found[1].decode()
    return text if own_id and text != own_id else ""


async def _relay(
    follow: Callable[[str], AsyncGenerator[bytes]],
    address: str,
    source: Mapping[str, str],
    put: Put,
    own_id: Callable[[], str],
) -> None:
    """Forward one member's events until cancelled, and reconnect after each failure.

    Arguments:
        follow: Yields the events of the listener at an address.
        own_id: Returns the local cluster's id, to detect another cluster with the same name.
    """
    if not address:
        await put(encode("silent", source, reason="no admin listener is known", has_listener=False))
        return
    beginning = b"data: " + msgspec.json.encode(source).removesuffix(b"}")
    while True:
        reason, found = "the connection was closed", []
        early: list[bytes] | None = []
        events = follow(address)
        try:
            async for event in events:
                if beginning not in event:
                    raise NoResponseError(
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
                    step = "Correct --others, or start it on an empty directory and replace it"
                    text = f"{source['member']} at {address}: {reason}. {step}"
                    found = [Finding("error", text, Rank.CAUSE)]
                    break
                for held in early:
                    await put(held)
                early = None
        except (NoResponseError, ConsensusError) as error:
            reason = str(error)
            if isinstance(error, ExpiredError):
                text = f"{source['member']}: its certificate has expired: replace the files"
                found = [Finding("error", text, Rank.CAUSE)]
        finally:
            await events.aclose()
        await put(encode("silent", source, reason=f"{address}: {reason}", findings=found))
        await asyncio.sleep(RETRY_SECONDS)
