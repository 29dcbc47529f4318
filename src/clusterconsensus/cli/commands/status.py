"""What ``status``, ``top``, ``member list`` and ``master show`` print of a running cluster."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterable
from contextlib import aclosing
from datetime import datetime
from typing import Any

import msgspec
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from clusterconsensus.cli.cluster_view import COLUMNS, ClusterView
from clusterconsensus.cli.console import bars, make_console, terminal_size
from clusterconsensus.cli.reaching import AdminClient
from clusterconsensus.client import Client
from clusterconsensus.errors import ElectionError, NotAppliedError, OutcomeUnknownError
from clusterconsensus.printable import LONGEST_ERROR, printable
from clusterconsensus.runtime.logger import duration

WELL = 0
NEEDS_SOMEBODY = 1

COMPLETE_SECONDS = 5.0
"""How long others are waited for, once a member has said something."""
AGAIN_SECONDS = 1.0
NARROWEST_TABLE = 130
"""Where the output is no terminal, a table may be so wide."""

LEVELS = {"error": "bold red", "warning": "yellow"}
RIGHT = ("behind", "committed", "disk p99", "loop late p99", "running for")


async def status(reach: AdminClient, *, as_json: bool) -> int:
    """Print how the cluster is; the exit status is 1 if a person is needed."""
    watched = await _look(reach)
    serious = any(finding["level"] == "error" for finding in watched.findings)
    if as_json:
        members = {
            seen.id: seen.status if seen.status is not None else {"silent": seen.silent}
            for seen in watched.members.values()
        }
        _print_json(cluster=watched.cluster, findings=watched.findings, members=members)
    else:
        console = _console()
        console.print(_headline(watched))
        console.print(_table(watched, console.width))
    return NEEDS_SOMEBODY if serious or watched.master is None else WELL


async def top(reach: AdminClient) -> int:
    """Show the cluster until Ctrl-C; where a listener falls silent, the next is asked."""
    watched = ClusterView()
    console = make_console()
    with Live(console=console, auto_refresh=False, screen=console.is_terminal) as live:
        while True:
            trouble = "the connection was closed; trying again"
            try:
                async with aclosing(reach.watch()) as events:
                    async for event, data in events:
                        watched.take(event, data)
                        if (size := terminal_size()) is not None:
                            console.size = size
                        live.update(picture(watched, console), refresh=True)
            except NotAppliedError as error:
                if not watched.members:
                    raise
                trouble = str(error)
            watched.lose()
            live.update(Group(picture(watched, console), Text(trouble, "bold red")), refresh=True)
            await asyncio.sleep(AGAIN_SECONDS)


async def members(reach: AdminClient, *, as_json: bool) -> int:
    """Print who belongs to the cluster.

    Raises:
        NotAppliedError: no member says it.
    """
    watched = await _look(reach, everybody=False)
    if watched.known is None:
        raise NotAppliedError(f"{watched.summary}, nor who belongs to the cluster")
    seats: list[dict[str, Any]] = watched.known["members"]
    if as_json:
        _print_json(cluster=watched.cluster, members=seats)
        return WELL
    table = _plain_table("member", "address", "standing", "priority")
    for seat in seats:
        standing = "learner, to be a voter" if seat["promoting"] else seat["standing"]
        table.add_row(*map(_text, (seat["id"], seat["address"], standing, seat["priority"])))
    _console().print(table)
    return WELL


async def master(client: Client, *, as_json: bool) -> int:
    """Print who leads, after a majority has proven it."""
    seconds = await client.ping_master()
    found = await client.status()
    leader = found["master"] or {"id": "", "address": ""}
    if as_json:
        _print_json(master=leader, ballot=found["ballot"], seconds=seconds)
    else:
        leader = f"{printable(leader['id'])} ({printable(leader['address'])})"
        print(f"{leader} leads; proven in {duration(seconds)}")
    return WELL


async def elect(reach: AdminClient) -> int:
    """Have the first member lead that can, and print who does.

    Raises:
        ElectionError: none can.
        OutcomeUnknownError: none does, and one that was asked has not answered.
    """
    await reach.cluster()  # whoever answers is asked first
    refusals = []
    kind: type[ElectionError | OutcomeUnknownError] = ElectionError
    for address in tuple(reach.addresses):
        async with await reach.client(address) as client:
            try:
                await client.start_election()
            except (ElectionError, NotAppliedError, OutcomeUnknownError) as error:
                refusals.append(f"{address}: {error}")
                if isinstance(error, OutcomeUnknownError):
                    kind = OutcomeUnknownError
            else:
                return await master(client, as_json=False)
    raise kind("; ".join(refusals))


async def _look(reach: AdminClient, *, everybody: bool = True) -> ClusterView:
    """What members say now: all, as far as they say something in time, or the first.

    Raises:
        NotAppliedError: nobody says anything.
    """
    watched = ClusterView()
    clock = asyncio.get_running_loop().time
    try:
        async with asyncio.timeout(None) as limit, aclosing(reach.watch()) as events:
            async for event, data in events:
                if not watched.members:
                    limit.reschedule(clock() + COMPLETE_SECONDS)
                watched.take(event, data)
                if watched.is_complete or (event == "state" and not everybody):
                    break
    except TimeoutError:
        pass
    except NotAppliedError:
        if not watched.members:
            raise
    watched.end()
    return watched


# -- how it looks


def _print_json(**found: object) -> None:
    sys.stdout.write(msgspec.json.encode(found).decode() + "\n")


def _console() -> Console:
    console = make_console()
    if not console.is_terminal:
        console.width = max(console.width, NARROWEST_TABLE)
    return console


def _text(value: object, style: str = "") -> Text:
    """What a member has said, as text: no markup, and no command to the terminal."""
    return Text(printable(value, LONGEST_ERROR), style)


def _headline(watched: ClusterView) -> Text:
    findings = watched.findings
    text = _text(f"{watched.cluster}: ", "bold")
    if findings:
        for finding in findings:
            text.append("\n  ").append(_text(finding["text"], LEVELS[finding["level"]]))
    elif unheard := [seen.id for seen in watched.members.values() if seen.silent]:
        text.append(f"{printable(', '.join(unheard))} did not answer", LEVELS["warning"])
    elif watched.known is None:
        text.append("not known yet", LEVELS["warning"])
    else:
        text.append("all is well", "green")
    return text.append("\n  ").append(_text(watched.summary)).append("\n")


def _plain_table(*columns: str) -> Table:
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="dim")
    for name in columns:
        table.add_column(
            name, justify="right" if name in RIGHT else "left", no_wrap=name != "address"
        )
    return table


def _table(watched: ClusterView, width: int) -> Table:
    """Who does what. A narrow terminal shows fewer columns instead of broken ones."""
    table = _plain_table(*(name for name, needed in COLUMNS.items() if width >= needed))
    for name in sorted(watched.members):
        cells = watched.cells(watched.members[name])
        row = (cells.get(str(column.header), ("", False)) for column in table.columns)
        table.add_row(*(_text(text, "bold red" if bad else "") for text, bad in row))
    return table


def picture(watched: ClusterView, console: Console) -> RenderableType:
    """As much as fits the terminal: what is wrong, the members, the rate, the latest events."""
    width = console.width
    rate = watched.rates[-1] if watched.rates else 0.0
    label = f"{rate:,.0f} changes a second  "
    room = console.height - len(watched.members) - len(watched.findings) - 8
    return Group(
        _headline(watched),
        _table(watched, width),
        Text(""),
        Text(label).append(bars(watched.rates, width - len(label), console), "cyan"),
        Text(""),
        *_events(watched, max(0, room)),
    )


def _events(watched: ClusterView, count: int) -> Iterable[Text]:
    latest = sorted(watched.notices, key=lambda notice: -float(notice["time"]))[:count]
    for notice in latest:
        clock = datetime.fromtimestamp(notice["time"]).strftime("%H:%M:%S")
        line = Text(f"{clock}  ", "dim", no_wrap=True, overflow="ellipsis")
        line.append(_text(f"{notice['member']}  ", "bold"))
        yield line.append(_text(notice["text"], LEVELS.get(notice["level"], "")))
