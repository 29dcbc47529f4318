"""Each decoder handles a hundred corrupt inputs without crashing and within a memory limit."""

import asyncio
import tracemalloc
from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.support.searches import how_many
from tests.system.fuzz.mutating import mutated
from tests.system.fuzz.targets import TARGETS

ROOM_BYTES = 1024 * 1024
"""The peak allowance for an input of at most ``MOST_BYTES``."""


@pytest.mark.costly(5)
@pytest.mark.search
@pytest.mark.parametrize("name", TARGETS)
def test_corrupt_input_causes_no_crash_or_excessive_memory_use(name: str) -> None:
    with asyncio.Runner() as runner:
        opening = TARGETS[name]()
        target = runner.run(opening.__aenter__())
        for sample in target.samples:  # modules that a decoder imports on first use do not count
            runner.run(target.feed(sample))

        def peak_bytes(data: bytes) -> int:
            tracemalloc.start()
            try:
                runner.run(target.feed(data))
                return tracemalloc.get_traced_memory()[1]
            finally:
                tracemalloc.stop()

        @given(random=st.randoms(use_true_random=False))
        @settings(
            max_examples=how_many(20, 100), deadline=None, suppress_health_check=list(HealthCheck)
        )
        def check(random: Random) -> None:
            data = mutated(target.samples, random)
            assert peak_bytes(data) < ROOM_BYTES

        check()
        runner.run(opening.__aexit__(None, None, None))
