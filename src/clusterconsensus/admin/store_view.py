"""The route ``/store/<section>``: one page of a store's locks, queues and so on, as JSON."""

from typing import Literal
from urllib.parse import parse_qsl

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from clusterconsensus.admin.administered import AdministeredParticipant
from clusterconsensus.errors import SettingsError
from clusterconsensus.util.units import parse_whole_number

HEADERS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


class _Query(msgspec.Struct, forbid_unknown_fields=True):
    """The query parameters. They are decoded as Latin-1, because names may be any bytes."""

    cluster: str = ""
    prefix: str = ""
    queue: str = ""
    queue_id: str = ""
    cursor: str = ""
    limit: str = "100"
    consistency: Literal["linearizable", "local"] = "linearizable"


async def listing_response(participant: AdministeredParticipant, request: Request) -> Response:
    """Return the requested page.

    Raises:
        SettingsError: a parameter is invalid, or the participant does not run a store.
        ConsensusError: the member cannot serve a read of the requested consistency.
    """
    listings = participant.client_access.listings
    if listings is None:
        raise SettingsError(f"cluster {participant.cluster!r} is not a store")
    given = parse_qsl(request.scope["query_string"].decode("latin-1"), encoding="latin-1")
    try:
        query = msgspec.convert(dict(given), _Query)
    except msgspec.ValidationError as error:
        raise SettingsError(f"invalid query parameter: {error!s:.200}") from None
    try:
        limit = parse_whole_number(query.limit)
    except ValueError as error:
        raise SettingsError(f"invalid query parameter: limit {error}") from None
    await participant.read(lambda _: None, consistency=query.consistency)
    page = await listings.page(
        request.path_params["section"],
        prefix=query.prefix.encode("latin-1"),
        queue=query.queue.encode("latin-1"),
        queue_id=query.queue_id,
        cursor=query.cursor,
        limit=limit,
    )
    return Response(msgspec.json.encode(page), headers=HEADERS, media_type="application/json")
