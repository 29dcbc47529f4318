"""``python -m bench.threads``: compare submits from threads with submits from asyncio tasks.

One member runs in one process. Each round gives it the same load twice: from tasks in its own event
loop, and from as many threads through the blocking wrapper. The CPU time of the process is reported
too, because it depends less on the machine's other load.

Then one thread submits while others are CPU-bound, which is the worst case for the event loop's
thread.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

import msgspec

from bench.ours_child import Store
from bench.workload import VALUE, closed_loop, key_of
from clusterconsensus import Member, TcpTransport
from clusterconsensus.sync import LoopThread, Participant


class Cost(msgspec.Struct):
    """The throughput and the CPU time per submit of one run."""

    per_second: float
    processor_us: float


def cost_of(run: Callable[[], int]) -> Cost:
    """Time ``run``, which must return its number of submits."""
    began, worked = time.perf_counter(), time.process_time()
    count = run()
    return Cost(count / (time.perf_counter() - began), (time.process_time() - worked) / count * 1e6)


def from_threads(count: int, seconds: float, submit: Callable[[int], object]) -> int:
    """Submit in a closed loop from ``count`` threads, and return the number of submits."""
    done = [0] * count
    deadline = time.perf_counter() + seconds

    def work(place: int) -> None:
        while time.perf_counter() < deadline:
            submit(place + count * done[place])
            done[place] += 1

    threads = [threading.Thread(target=work, args=(place,)) for place in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return sum(done)


def measure(directory: Path, rounds: int, seconds: float) -> None:
    """Print the median throughput, CPU time and CPU ratio for each number of callers."""
    loop_thread = LoopThread()
    participant = Participant(
        cluster="bench",
        member=Member("a", "127.0.0.1:0"),
        state=Store(),
        directory=directory,
        transport=TcpTransport("127.0.0.1:0"),
        loop_thread=loop_thread,
    )
    asynchronous = participant._async
    with participant, loop_thread as calls:

        async def tasks() -> int:
            load = await closed_loop(
                lambda number: asynchronous.submit((key_of(number), VALUE)),
                outstanding=count,
                seconds=seconds,
            )
            return load.operations

        def threads() -> int:
            return from_threads(
                count, seconds, lambda number: participant.submit((key_of(number), VALUE))
            )

        participant.init_master()
        for count in (1, 8, 64):
            ways = (lambda: calls.call(tasks), threads)
            found = [[cost_of(way) for way in ways] for _ in range(rounds)]
            print(f"{count} outstanding")
            for place, name in enumerate(("tasks", "threads")):
                costs = [costs[place] for costs in found]
                ratio = median(costs[place].processor_us / costs[0].processor_us for costs in found)
                print(
                    f"  {name:12}{median(cost.per_second for cost in costs):9,.0f} "
                    f"/s{median(cost.processor_us for cost in costs):8.0f} us of CPU time each, "
                    f"{ratio:.1f} times that of tasks"
                )


def median_ms(participant: Participant[Store], seconds: float) -> float:
    """Return the median latency of sequential submits."""
    took: list[float] = []
    deadline = time.perf_counter() + seconds
    while (began := time.perf_counter()) < deadline:
        participant.submit((key_of(len(took)), VALUE))
        took.append(time.perf_counter() - began)
    return median(took) * 1e3


def measure_beside_computing(directory: Path, seconds: float) -> None:
    """Print the submit latency alongside CPU-bound threads, for two GIL switch intervals."""
    usual = sys.getswitchinterval()
    with Participant(
        cluster="bench",
        member=Member("a", "127.0.0.1:0"),
        state=Store(),
        directory=directory,
        transport=TcpTransport("127.0.0.1:0"),
    ) as participant:
        participant.init_master()
        for count in (0, 1, 8):
            ended = threading.Event()

            def compute(ended: threading.Event = ended) -> None:
                while not ended.is_set():
                    sum(range(1_000))

            threads = [threading.Thread(target=compute) for _ in range(count)]
            for thread in threads:
                thread.start()
            try:
                for interval in (usual, usual / 10):
                    sys.setswitchinterval(interval)
                    print(
                        f"{count} CPU-bound threads, switch interval {interval * 1e3:.1f} ms: "
                        f"{median_ms(participant, seconds):.1f} ms per submit"
                    )
            finally:
                ended.set()
                sys.setswitchinterval(usual)
                for thread in threads:
                    thread.join()


def main() -> None:
    """Run both measurements and print the results."""
    parser = argparse.ArgumentParser(prog="python -m bench.threads", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="duration of each measurement")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        measure(Path(directory) / "a", options.rounds, options.seconds)
        measure_beside_computing(Path(directory) / "b", options.seconds)


if __name__ == "__main__":
    main()
