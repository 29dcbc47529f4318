"""The admin listener: its paths, who may ask for them, and from where.

==============  ====================================================================================
``/``           the page
``/livez``      whether the process need not be started anew
``/readyz``     whether it can serve
``/metrics``    for Prometheus
``/status``     ``Participant.status()`` of each participant here, as JSON
``/watch``      the whole cluster as a stream of events; see ``event_stream``
``/snapshot``   a fresh snapshot of the state, as a file; for who may change the cluster
``/_clusterc``  the calls of clients; see ``transport.client_protocol``
==============  ====================================================================================

**Browsers.** Any page that a browser shows can send requests to this host. So the page here asks
its own listener only; nothing may be read from elsewhere; what changes something is refused to
browsers; and a plain listener on the loopback interface answers only who asks for that by its name,
because the owner of another name could point it at this host.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from importlib import resources
from types import ModuleType, TracebackType
from typing import TYPE_CHECKING, Any, Self

import msgspec
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import FileResponse, PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp

from clusterconsensus import calls
from clusterconsensus.admin import probes
from clusterconsensus.admin.event_stream import EventStreamResponse, Put
from clusterconsensus.admin.history import History
from clusterconsensus.consensus.types import Member, Seat
from clusterconsensus.errors import (
    ConsensusError,
    DeniedError,
    ParticipantClosedError,
    SettingsError,
    TransportError,
)
from clusterconsensus.monitoring.health import findings
from clusterconsensus.participant import Participant
from clusterconsensus.participant.client_handler import ParticipantClientHandler, plain
from clusterconsensus.transport.address import format_address, parse_address
from clusterconsensus.transport.asgi.client_api import ClientApi, client_routes, failed
from clusterconsensus.transport.asgi.connection import names_of
from clusterconsensus.transport.asgi.listener import Listener
from clusterconsensus.transport.asgi.origin_check import is_loopback, only_by_own_name
from clusterconsensus.transport.tls import Tls, check_protection

if TYPE_CHECKING:
    from clusterconsensus.store.embedded import StoreOnParticipant

MAX_PROBING = 64
"""Connections of those who have no certificate."""
MAX_WATCHING = 64
"""Pages and terminals that look at once; more are told to come back later."""

PAGE = {
    "": ("index.html", "text/html"),
    "page.js": ("page.js", "text/javascript"),
    "charts.js": ("charts.js", "text/javascript"),
    "links.js": ("links.js", "text/javascript"),
    "style.css": ("style.css", "text/css"),
    "uplot.js": ("uplot/uPlot.esm.js", "text/javascript"),
    "uplot.css": ("uplot/uPlot.min.css", "text/css"),
}
"""The files of the page, by their path."""

HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",
}


class Admin:
    """Lets people and programs look at participants of this process, and change their clusters.

    ::

        async with participant, Admin(participant, address="127.0.0.1:7200"):
            ...

    Entered before its participants it answers probes while they start. ``app`` is an ASGI
    application, for a server that there is already: mount it, and leave out ``address``.

    Arguments:
        participants: One or more, or stores, each of another cluster.
        address: Where to listen, ``"host:port"``; None for ``app`` alone.
        tls: Certificates. A client's tell what it may do (``calls.Permission``); without TLS
            everybody may do everything.
        plain_text: Without ``tls`` only a loopback address is taken; True takes any.
        probe_address: Another address where only ``/livez``, ``/readyz`` and ``/metrics`` are
            answered, in plain text: for those who have no certificate.
        others: Where the admin listeners of other members are, by id, ``"host:port"`` each. Of
            those that are not named here it is taken to be at the host of the member, with the same
            port as this one.

    Raises:
        SettingsError: no participant, or two of one cluster.
        TransportError: an address cannot be parsed, a file of ``tls`` cannot be used, or plain text
            was not asked for.
    """

    def __init__(
        self,
        *participants: Participant[Any] | StoreOnParticipant,
        address: str | None = None,
        tls: Tls | None = None,
        plain_text: bool = False,
        probe_address: str | None = None,
        others: Mapping[str, str] | None = None,
    ) -> None:
        members: tuple[Participant[Any], ...] = tuple(
            getattr(held, "participant", held) for held in participants
        )
        self._histories = {held.cluster: History(held) for held in members}
        if not members or len(self._histories) < len(members):
            raise SettingsError("an admin listener needs participants, each of another cluster")
        for other in (others or {}).values():
            parse_address(other)
        self._participants = members
        self._readiness = probes.Readiness(members)
        if tls is not None:
            tls = tls.for_members(lambda: [held.member.id for held in members])
        self._tls = tls
        self._client_context = None if tls is None else tls.client_context()
        self._others = dict(others or {})
        self._desks = {held.cluster: ParticipantClientHandler(held) for held in members}
        self._watches: set[EventStreamResponse] = set()
        self._closing: asyncio.Future[None] | None = None
        self._stack = AsyncExitStack()
        self._listeners: list[Listener] = []
        self.app = self._make_app()
        if address is not None:
            check_protection(address, tls, plain_text=plain_text)
            is_here = tls is None and is_loopback(parse_address(address)[0])
            app = ClientApi(self._desks.get, tls=tls).before(self.app)
            app = only_by_own_name(app) if is_here else app
            self._listeners.append(Listener(app, address, tls=tls))
        if probe_address is not None:
            answer: ASGIApp = self._make_probes()
            if is_loopback(parse_address(probe_address)[0]):
                answer = only_by_own_name(answer)
            self._listeners.append(Listener(answer, probe_address, max_connections=MAX_PROBING))
        self._address = address

    @property
    def address(self) -> str | None:
        """Where it listens, with the port that is really used."""
        return None if self._address is None else self._listeners[0].address

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            loop = asyncio.get_running_loop()
            for history in self._histories.values():
                stack.push_async_callback(_end, loop.create_task(history.run()))
            stack.push_async_callback(self._readiness.stop)
            self._closing = closing = loop.create_future()
            for listener in self._listeners:
                await listener.start()
                stack.push_async_callback(listener.stop)
            stack.callback(closing.set_result, None)  # first, so that no stream holds up the rest
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._stack.aclose()

    # -- the application

    def _make_app(self) -> Starlette:
        routes = [
            Route("/status", self._guarded(self._status)),
            Route("/metrics", self._guarded(self._metrics)),
            Route("/watch", self._guarded(self._watch, members=self._is_member)),
            Route("/snapshot", self._guarded(self._snapshot, calls.Snapshot)),
            Route("/livez", self._guarded(self._livez, members=_is_any_known)),
            Route("/readyz", self._guarded(self._readyz, members=_is_any_known)),
            *client_routes(self._desks.get, tls=self._tls),
        ]
        page = resources.files(__package__).joinpath("page")
        for path, (file, kind) in PAGE.items():
            held = Response(page.joinpath(file).read_bytes(), headers=HEADERS, media_type=kind)
            routes.append(Route(f"/{path}", self._guarded(_always(held))))
        return Starlette(routes=routes)

    def _make_probes(self) -> Starlette:
        return Starlette(
            routes=[
                Route("/livez", self._livez),
                Route("/readyz", self._readyz),
                Route("/metrics", self._metrics),
            ]
        )

    def _guarded(
        self,
        answer: Callable[[Request], Awaitable[Response]],
        like: type[Any] = calls.Status,
        *,
        members: Callable[[Request, Tls, frozenset[str]], bool] = lambda *_: False,
    ) -> Callable[[Request], Awaitable[Response]]:
        """For those who may make such a call, and for those of whom ``members`` says so."""

        async def guarded(request: Request) -> Response:
            try:
                if self._tls is not None:
                    names = names_of(request.scope)
                    if not members(request, self._tls, names):
                        calls.demand(like, self._tls.permissions(names))
                return await answer(request)
            except ConsensusError as error:
                return failed(error)

        return guarded

    def _is_member(self, request: Request, tls: Tls, names: frozenset[str]) -> bool:
        """Whether a certificate speaks for a member of the very cluster that is asked for."""
        seats = _members_of(self._asked(request).participant)
        return any(tls.speaks_for(names, seat.id) for seat in seats)

    async def _livez(self, request: Request) -> Response:
        return probe_response(probes.alive(self._participants))

    async def _readyz(self, request: Request) -> Response:
        return probe_response(await self._readiness.why_not())

    async def _metrics(self, request: Request) -> Response:
        return metrics_response(self._participants, request)

    async def _status(self, request: Request) -> Response:
        found = []
        for participant in self._participants:
            try:
                status = participant.status()
            except ParticipantClosedError:
                continue
            found.append({**plain(status), "findings": findings(status)})
        return Response(msgspec.json.encode(found), media_type="application/json")

    async def _snapshot(self, request: Request) -> Response:
        if request.headers.get("sec-fetch-site") in ("cross-site", "same-site"):
            raise DeniedError("a browser asks for this on behalf of another page, which may not")
        participant = self._asked(request).participant
        await participant.ping_master()  # then it holds all that was acknowledged before
        taken = await participant.snapshot()
        return FileResponse(taken.path, media_type="application/octet-stream")

    def _asked(self, request: Request) -> History:
        """Of the cluster that a request names, or of the first one.

        Raises:
            SettingsError: there is none of that name.
        """
        name = request.query_params.get("cluster") or next(iter(self._histories))
        if name not in self._histories:
            served = ", ".join(map(repr, self._histories))
            raise SettingsError(f"the cluster {name!r} is not served here, but {served}")
        return self._histories[name]

    async def _watch(self, request: Request) -> Response:
        asked = request.query_params
        history = self._asked(request)
        if self._closing is None or self._closing.done() or len(self._watches) >= MAX_WATCHING:
            text = f"{len(self._watches)} look already, or the listener is not running\n"
            return PlainTextResponse(text, 503)

        async def relay(put: Put) -> None:
            if "alone" in asked:
                return
            relaying = await asyncio.to_thread(_relaying)  # the member goes on meanwhile
            others = partial(self._streams_of, history.participant)
            await relaying.relay_all(history, others, self._tls, self._client_context, put)

        return EventStreamResponse(history, relay, self._closing, self._watches)

    def _streams_of(self, participant: Participant[Any]) -> dict[str, str]:
        """Where the other members of a cluster tell of themselves."""
        scheme = "http" if self._tls is None else "https"
        found = {}
        for seat in _members_of(participant):
            address = self._others.get(seat.id) or self._beside(seat.address)
            if seat.id != participant.member.id and address:
                found[seat.id] = f"{scheme}://{address}/watch"
        return found

    def _beside(self, member_address: str) -> str:
        """The host of a member with the port of this listener; empty where there is no such."""
        if self.address is None:
            return ""
        try:
            host, _ = parse_address(member_address)
        except TransportError:
            return ""  # its transport has addresses of another kind
        return format_address(host, parse_address(self.address)[1])


def _relaying() -> ModuleType:
    """Imported for the first one who looks, because it takes a fifth of a second."""
    from clusterconsensus.admin import relay as relaying

    return relaying


def _members_of(participant: Participant[Any]) -> tuple[Seat | Member, ...]:
    """Who belongs to its cluster; or, for one that has lost its disk or is new, who should."""
    try:
        return participant.status().members or participant.listed
    except ParticipantClosedError:
        return participant.listed


def _is_any_known(_: Request, tls: Tls, names: frozenset[str]) -> bool:
    """Whether a certificate speaks for some member or client. Who probes a host often has that of
    the member, also while the participant has not started and knows no members."""
    return tls.name_shown(names, "") is not None or bool(tls.permissions(names))


async def _end(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.wait({task})


def metrics_response(participants: Sequence[Participant[Any]], request: Request) -> Response:
    """Return the metrics of participants, in the format that the request accepts."""
    try:
        from prometheus_client import CollectorRegistry
        from prometheus_client.exposition import choose_encoder

        from clusterconsensus.monitoring.prometheus import ParticipantCollector
    except ModuleNotFoundError as error:
        text = f"{error}: pip install 'clusterconsensus[prometheus]'\n"
        return PlainTextResponse(text, 501)
    registry = CollectorRegistry()
    registry.register(ParticipantCollector(*participants))
    encode, kind = choose_encoder(request.headers.get("accept", ""))
    return Response(encode(registry), media_type=kind)


def probe_response(wrong: list[str]) -> Response:
    """Return the response to a probe: 503 with the problems, or 200 if there are none."""
    return PlainTextResponse("\n".join(wrong or ["ok"]) + "\n", 503 if wrong else 200)


def _always(response: Response) -> Callable[[Request], Awaitable[Response]]:
    async def answer(request: Request) -> Response:
        return response

    return answer
