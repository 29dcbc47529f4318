"""The outboxes of one member: their handlers, their start and their stop."""

import asyncio
from collections.abc import Iterable
from typing import cast

from clusterconsensus.errors import SettingsError
from clusterconsensus.machine import Machine
from clusterconsensus.machine.methods.outboxes import Outbox, outboxes_of
from clusterconsensus.machine.protection.interception import unwrapped
from clusterconsensus.runtime.change_encoder import ChangeEncoder
from clusterconsensus.runtime.driver import Driver
from clusterconsensus.runtime.duties.outbox_dispatcher import Dispatcher, Member
from clusterconsensus.runtime.duties.outbox_handler import OutboxHandler
from clusterconsensus.runtime.status import OutboxStatistics


class Outboxes:
    """The outboxes of one member.

    Raises:
        SettingsError: an outbox could never work, or a handler does not belong to one.
    """

    def __init__(self, state: object, handlers: Iterable[OutboxHandler]) -> None:
        self._machine = cast(Machine, state)  # no other state has outboxes
        self._handlers = _match_handlers(state, handlers)
        self._dispatchers: dict[str, Dispatcher] = {}
        self._closing: asyncio.Future[list[None]] | None = None

    def start(self, member: Member, driver: Driver, encoder: ChangeEncoder) -> None:
        """Perform the pending items whenever this member is master."""
        self._dispatchers = {
            outbox.attribute: Dispatcher(member, driver, encoder, self._machine, outbox, handler)
            for outbox, handler in self._handlers.items()
        }

    @property
    def is_busy(self) -> bool:
        """Whether an attempt is running, for which ``aclose`` would still wait."""
        return any(each.is_busy for each in self._dispatchers.values())

    async def aclose(self) -> None:
        """Begin no further attempts, and let the running ones end and be recorded, for a moment.

        Further calls wait for the first one.
        """
        if not self._dispatchers:
            return
        if self._closing is None:
            self._closing = asyncio.gather(*(each.aclose() for each in self._dispatchers.values()))
        await asyncio.shield(self._closing)

    def statistics(self) -> dict[str, OutboxStatistics]:
        """Return ``Status.outboxes``."""
        return {name: each.statistics() for name, each in self._dispatchers.items()}


def _match_handlers(
    state: object, handlers: Iterable[OutboxHandler]
) -> dict[Outbox, OutboxHandler | None]:
    """Return each outbox of a state with its handler, if it has one."""
    kind = type(state)
    matched: dict[Outbox, OutboxHandler | None] = dict.fromkeys(outboxes_of(state))
    by_method = {unwrapped(getattr(kind, each.method)): each for each in matched}
    if not isinstance(handlers, Iterable):
        raise SettingsError(
            f"outbox_handlers must be a list of OutboxHandler, not {handlers!r:.80}"
        )
    for handler in handlers:
        if not isinstance(handler, OutboxHandler):
            raise SettingsError(
                f"outbox_handlers must contain only OutboxHandler objects, not {handler!r:.80}"
            )
        method = unwrapped(handler.method)
        outbox = by_method.get(method)
        if outbox is None:
            raise SettingsError(
                f"the handler of {method.__module__}.{method.__qualname__} does not belong to an "
                f"outbox of {kind.__module__}.{kind.__qualname__}"
            )
        if matched[outbox] is not None:
            raise SettingsError(f"the outbox {outbox.attribute!r} has two handlers: remove one")
        matched[outbox] = handler
    return matched
