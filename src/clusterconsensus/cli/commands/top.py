"""``clusterconsensus top``: a live view of a running cluster."""

import argparse
import asyncio
from collections.abc import Callable, Iterable
from contextlib import aclosing
from datetime import datetime
from typing import NoReturn

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from clusterconsensus.cli.cluster_view import ClusterView
from clusterconsensus.cli.connection import run_with_admin
from clusterconsensus.cli.console import bars, make_console, terminal_size
from clusterconsensus.cli.output import print_json
from clusterconsensus.cli.tables import (
    LEVELS,
    headline,
    member_table,
    plain_text,
)
from clusterconsensus.client.admin import AdminClient
from clusterconsensus.errors import NotAppliedError

RETRY_SECONDS = 1.0
STALE_SECONDS = 3.5
"""A member sends an event at least every two seconds, so it seems frozen after this long."""


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    return run_with_admin(options, _print_updates if options.json else top)


async def top(admin: AdminClient) -> int:
    """Redraw the terminal on every update, until cancelled."""
    console = make_console()
    with Live(console=console, auto_refresh=False, screen=console.is_terminal) as live:

        def draw(view: ClusterView, error: str) -> None:
            if (size := terminal_size()) is not None:
                console.size = size
            screen = picture(view, console)
            live.update(
                Group(screen, plain_text(error, "bold red")) if error else screen, refresh=True
            )

        await _follow(admin, draw)


async def _print_updates(admin: AdminClient) -> int:
    await _follow(admin, lambda view, error: print_json(**view.as_dict(), error=error))


async def _follow(admin: AdminClient, show: Callable[[ClusterView, str], None]) -> NoReturn:
    """Call ``show`` with the view and any connection error; reconnect when the stream ends."""
    view = ClusterView()
    clock = asyncio.get_running_loop().time
    while True:
        reason = "the connection was closed; trying again"
        try:
            async with asyncio.timeout(None) as limit, aclosing(admin.watch()) as events:
                async for event, data in events:
                    view.take(event, data)
                    if event != "history":  # the member's status follows at once
                        show(view, "")
                    limit.reschedule(clock() + STALE_SECONDS)
        except TimeoutError:
            reason = "the member stopped responding; trying again"
        except NotAppliedError as error:
            if not view.members:
                raise
            reason = str(error)
        view.lose()
        show(view, reason)
        await asyncio.sleep(RETRY_SECONDS)


def picture(view: ClusterView, console: Console) -> RenderableType:
    """Render the problems, members, change rate and as many recent events as fit the terminal."""
    width = console.width
    rate = view.rates[-1] if view.rates else 0.0
    label = f"{rate:,.0f} changes a second  "
    head = headline(view, width)
    room = console.height - len(view.members) - head.plain.count("\n") - 6
    return Group(
        head,
        member_table(view, width),
        Text(""),
        Text(label).append(bars(view.rates, width - len(label), console), "cyan"),
        Text(""),
        *_events(view, max(0, room)),
    )


def _events(view: ClusterView, count: int) -> Iterable[Text]:
    latest = sorted(view.notices, key=lambda notice: -float(notice["time"]))[:count]
    for notice in latest:
        clock = datetime.fromtimestamp(notice["time"]).strftime("%H:%M:%S")
        line = Text(f"{clock}  ", "dim", no_wrap=True, overflow="ellipsis")
        line.append(plain_text(f"{notice['member']}  ", "bold"))
        yield line.append(plain_text(notice["text"], LEVELS.get(notice["level"], "")))
