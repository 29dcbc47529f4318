"""The customers who buy, and the browsers and programs that watch. They record what they see."""

import asyncio
import contextlib
import itertools
import json
import random
import time

import httpx

from clusterconsensus import ApplyError, ConsensusError, QueryError
from clusterconsensus.client import Client
from tests.system.application.records import (
    DECLINED_CARD,
    HOST_NAMES,
    HOSTS,
    MEMBERS,
    PRICES,
    PRIVATE,
    Call,
    Purchase,
    Result,
    Watch,
)
from tests.system.application.shop.model import Shop

PAUSE_SECONDS = 0.2
CLOSED, QUIET, BUSY = 0, 0.1, 1
"""The probability that a customer buys after a pause."""
LONG_HOLD_SECONDS = 86_400
SHORT_HOLD_SECONDS = 0.3


class Users:
    """One customer for each host, and watches for each host and tenant."""

    def __init__(self, hosts, http, records, seed):
        self._hosts = hosts
        self._http = http
        self._records = records
        self._seed = seed
        self._references = itertools.count(1)
        self.demand = CLOSED

    def activities(self):
        """Yield the coroutines, which run until they are cancelled."""
        for host in HOSTS:
            yield self._keep_buying(host, random.Random(f"{self._seed} {host}"))
            for tenant in HOST_NAMES:
                yield self._browse(host, tenant)
        for tenant in HOST_NAMES:
            yield self._watch_as_client(tenant)

    # -- buying

    async def _keep_buying(self, host, rng):
        while True:
            await asyncio.sleep(rng.uniform(0, PAUSE_SECONDS))
            if rng.random() >= self.demand:
                continue
            cart = {"product": rng.choice(list(PRICES))}
            if rng.random() < 0.1:
                cart["card"] = DECLINED_CARD
            is_hesitant = rng.random() < 0.25
            if is_hesitant:  # its confirmation races with the timer
                cart["hold_seconds"] = rng.uniform(0, SHORT_HOLD_SECONDS)
            delay_seconds = rng.uniform(0, SHORT_HOLD_SECONDS) if is_hesitant else 0
            await self.buy(host, rng.choice(list(HOST_NAMES)), delay_seconds, **cart)

    async def buy(self, host, tenant, delay_seconds=0, **choices):
        """Place an order, and confirm it after a delay. No request is repeated."""
        number = next(self._references)
        cart = {
            "reference": f"cart-{number}",
            "product": 1,
            "card": f"{PRIVATE}4242 {number:04}",
            "address": f"{PRIVATE}street-{number}",
            "hold_seconds": LONG_HOLD_SECONDS,
        } | choices
        purchase = Purchase(host, tenant, cart, Call(time.time()))
        self._records.purchases.append(purchase)
        url = f"http://{self._hosts.address(host, tenant)}/orders"
        purchase.key = await self._post(purchase.place, url, cart)
        if purchase.key:
            purchase.confirm = Call(time.time())
            await asyncio.sleep(delay_seconds)
            await self._post(purchase.confirm, f"{url}/{purchase.key}/confirmation")
        return purchase

    async def _post(self, call, url, body=None):
        """Record the outcome of a request, and return its result if it has succeeded."""
        try:
            response = await self._http.post(url, json=body)
        except httpx.ConnectError:
            call.outcome = "not applied"
        except httpx.TransportError:
            call.outcome = "unknown"
        else:
            if response.is_success:
                call.outcome = "done"
                return response.json()
            if response.status_code == 409:
                call.outcome = "refused"
            elif response.status_code == 503:
                call.outcome = response.json()["outcome"]
        finally:
            call.ended = time.time()
        return None

    # -- watching

    async def _browse(self, host, tenant):
        """Follow the application's events, and reconnect like a browser."""
        watch = Watch(f"{tenant}'s browser at {host}", tenant)
        self._records.watches.append(watch)
        url = f"http://{self._hosts.address(host, tenant)}/summaries"
        while True:
            with contextlib.suppress(httpx.TransportError):
                async with self._http.stream("GET", url) as response:
                    async for line in response.aiter_lines():
                        event = json.loads(line[5:]) if line.startswith("data:") else {}
                        if "summary" in event:
                            watch.results.append(Result(event["as_of"], event["summary"]))
            await asyncio.sleep(PAUSE_SECONDS)

    async def _watch_as_client(self, tenant):
        """Watch through the routes that the members mount behind their middleware."""
        watch = Watch(f"{tenant}'s client", tenant)
        self._records.watches.append(watch)
        addresses = [self._hosts.address(name, tenant) for name in MEMBERS]
        async with Client(addresses, "shop") as client, client.watch(Shop.own_summary) as summaries:
            while True:
                asked = time.time()
                try:
                    watch.results.append(Result(asked, (await anext(summaries)).model_dump()))
                except ApplyError, QueryError:
                    raise
                except ConsensusError:  # an outage, after which the same watch resumes
                    continue
