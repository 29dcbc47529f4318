"""A transport in a process, for any release. Its arguments are its kind and two members' addresses.

For the input line ``send``, it sends the other member a message. For every line, it prints its
counters as JSON.
"""

import asyncio
import json
import sys

from clusterconsensus import Member, make_transport
from clusterconsensus.consensus.messages import Identify
from clusterconsensus.transport import envelope


class Receiver:
    def __init__(self):
        self.counts = {"messages": 0, "disconnects": 0}

    def receive(self, messages, sender=None):
        self.counts["messages"] += len(messages)

    def disconnected(self, member):
        self.counts["disconnects"] += 1


async def main(kind, address, other):
    own, peer = (Member(each.replace(":", "-"), each) for each in (address, other))
    transport, receiver = make_transport(kind, address, plain_text=True), Receiver()
    await transport.attach("shop", own, receiver)
    header = envelope.Header(1, "c1", own.id, "d1", own.address, peer.id, "")
    while line := await asyncio.to_thread(sys.stdin.readline):
        if line == "send\n":
            transport.send("shop", peer, [envelope.sealed(header, Identify(1))])
        print(json.dumps({**transport.statistics(), **receiver.counts}), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
