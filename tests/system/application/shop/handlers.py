"""The actions of the outboxes. Each is idempotent by the order's key."""

import asyncio
import functools
import json
import multiprocessing
import os
import threading
from concurrent.futures import ProcessPoolExecutor
from urllib.request import Request, urlopen

import httpx
import structlog
from django.db import DatabaseError

from clusterconsensus import OutboxHandler

from .database import Booking, Embargo, Session, Shipment, StolenCard
from .model import Charge, Shop

PROVIDER = os.environ["SHOP_PROVIDER"]
ONE_POOL = threading.Lock()
"""A forked worker hangs at its exit if it has inherited a held lock of another pool."""
log = structlog.get_logger()


@functools.cache
def provider() -> httpx.AsyncClient:
    return httpx.AsyncClient(base_url=PROVIDER, timeout=60, trust_env=False)


async def is_stolen(card: str) -> bool:
    try:
        stolen = StolenCard.objects.using("risks").aiterator(chunk_size=5)
        return card in [each.number async for each in stolen]
    except DatabaseError:
        log.exception("failed to read the stolen cards")
        raise


async def has_embargo() -> bool:
    try:
        return await Embargo.objects.using("risks").aexists()
    except DatabaseError:  # the table is missing
        return False


async def charge(key: str, item: Charge) -> bool:
    if any(await asyncio.gather(is_stolen(item.card), has_embargo())):
        return False
    headers = {"Idempotency-Key": key}
    response = await provider().post("/charges", json=item.model_dump(), headers=headers)
    if response.status_code == 402:
        return False
    response.raise_for_status()
    log.info("charged", order=key)
    return True


def book(key: str, cents: int) -> None:
    Booking.objects.get_or_create(key=key, defaults={"cents": cents})


def end_with_parent() -> None:
    """Keep a pool's worker from outliving a killed host, whose web port it has inherited."""

    def wait() -> None:
        multiprocessing.parent_process().join()
        os._exit(1)

    threading.Thread(target=wait, daemon=True).start()


def render_label(address: str) -> bytes:
    return json.dumps({"address": address}).encode()


def ship(key: str, address: str) -> str:
    with Session.begin() as session:
        session.merge(Shipment(key=key, address=address))
    context = multiprocessing.get_context("fork")
    with ONE_POOL, ProcessPoolExecutor(1, context, end_with_parent) as pool:
        body = pool.submit(render_label, address).result(timeout=60)
    request = Request(f"{PROVIDER}/parcels", body, {"Idempotency-Key": key})
    with urlopen(request, timeout=60) as response:
        return json.load(response)["carrier"]


handlers = [
    OutboxHandler(Shop.charged, charge, concurrency=8),
    OutboxHandler(Shop.booked, book, concurrency=2),
    OutboxHandler(Shop.shipped, ship, concurrency=4),
]
