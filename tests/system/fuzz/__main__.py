"""Long fuzzing runs: ``python -m tests.system.fuzz [TARGET ...] [--inputs N] [--seed N]``.

A bug ends the run and prints its traceback and the input in hexadecimal. Memory is limited to
``ROOM_BYTES``; an input that needs more also counts as a bug.
"""

import argparse
import asyncio
import logging
import resource
import sys
import time
from pathlib import Path
from random import Random

from clusterconsensus.runtime.footprint import current_bytes
from tests.system.fuzz.mutating import mutated
from tests.system.fuzz.targets import TARGETS

ROOM_BYTES = 256 * 1024 * 1024
"""In addition to the process's initial memory."""


async def fuzz(name: str, inputs: int, seed: int) -> None:
    """Fuzz one target, and print its speed and retained memory."""
    random = Random(seed)
    async with TARGETS[name]() as target:
        for sample in target.samples:
            await target.feed(sample)
        before = current_bytes()
        begin = time.monotonic()
        for number in range(inputs):
            data = mutated(target.samples, random)
            try:
                await target.feed(data)
            except BaseException:
                print(f"{name}: a defect, found by {data.hex()}", file=sys.stderr)
                raise
            if number % 100 == 0:
                await asyncio.sleep(0)  # timers that were cancelled go
        seconds = time.monotonic() - begin
        grown = (current_bytes() - before) / 2**20
        print(f"{name}: {inputs} inputs in {seconds:.0f} s, {grown:+.1f} MiB kept", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.system.fuzz", description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=", ".join(TARGETS))
    parser.add_argument("--inputs", type=int, default=1_000_000, metavar="N")
    parser.add_argument("--seed", type=int, default=0, metavar="N")
    options = parser.parse_args()
    if unknown := set(options.targets) - TARGETS.keys():
        parser.error(f"no such target: {', '.join(unknown)}")
    logging.disable()
    held = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (held + ROOM_BYTES, held + ROOM_BYTES))
    for name in options.targets or TARGETS:
        asyncio.run(fuzz(name, options.inputs, options.seed))


if __name__ == "__main__":
    main()
