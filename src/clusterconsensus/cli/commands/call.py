"""``clusterconsensus call``: call a method of a class once."""

import argparse

from clusterconsensus.cli.method_calls import run_method
from clusterconsensus.client.channel import Channel
from clusterconsensus.client.session import PackedChanges, decode_results
from clusterconsensus.errors import ApplyError


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    return run_method(options, _submit)


async def _submit(channel: Channel, packed: bytes) -> object:
    answer = await channel.session.submit(PackedChanges([packed]), channel.deadline(None))
    [result] = decode_results(answer)
    if isinstance(result, ApplyError):
        raise result
    return result
