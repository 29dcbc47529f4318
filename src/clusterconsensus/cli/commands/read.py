"""``clusterconsensus read``: run a query of a class."""

import argparse

import msgspec

from clusterconsensus import calls
from clusterconsensus.cli.method_calls import run_method
from clusterconsensus.client.channel import Channel


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    return run_method(options, _read)


async def _read(channel: Channel, packed: bytes) -> object:
    answer = await channel.call(calls.Read(question=packed, packed=True), channel.deadline(None))
    return msgspec.json.decode(answer.body)
