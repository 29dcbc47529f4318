"""The handlers of a class's outboxes, as a simulated master runs them."""

import asyncio
import inspect
from collections.abc import Sequence
from random import Random

from clusterconsensus.machine.methods.outboxes import outboxes_of
from clusterconsensus.runtime.duties.outbox_handler import OutboxHandler

UNTESTED = "the outbox"
"""The start of the text about an outbox without a handler."""

MEAN_ATTEMPT_SECONDS = 0.05


def simulated(handler: OutboxHandler, rng: Random) -> OutboxHandler:
    """Return a handler that needs no thread, and takes virtual time before and after its action.

    A fault can therefore come between the action and its result, which repeats the item.
    """

    async def perform(key: object, item: object) -> object:
        await asyncio.sleep(rng.random() * MEAN_ATTEMPT_SECONDS)
        result = handler.function(key, item)
        if inspect.isawaitable(result):
            result = await result
        await asyncio.sleep(rng.random() * MEAN_ATTEMPT_SECONDS)
        return result

    return OutboxHandler(handler.method, perform, concurrency=handler.concurrency)


def untested(state: object, handlers: Sequence[OutboxHandler]) -> list[str]:
    """Describe each outbox of a state that has no handler."""
    handled = {handler.method.__name__ for handler in handlers}
    name = type(state).__name__
    return [
        f"{UNTESTED} {name}.{outbox.attribute} is not tested, because no OutboxHandler supplies "
        f"the results for {outbox.method}"
        for outbox in outboxes_of(state)
        if outbox.method not in handled
    ]
