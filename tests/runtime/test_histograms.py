"""Histograms and the latency and size measurements built on them."""

import pytest

from clusterconsensus.runtime.histograms import CommitTimes, EntrySizes, Histogram
from tests.runtime.helpers import Bench, run

BOUNDS = (1.0, 2.0, 4.0)


def test_histogram_counts_value_in_bucket_and_sum() -> None:
    histogram = Histogram(BOUNDS)
    for value in (0.5, 1.0, 1.5, 4.0, 9.0):
        histogram.add(value)
    found = histogram.read()
    assert found.counts == (2, 1, 1, 1)
    assert (found.count, found.total) == (5, 16.0)


def test_quantiles_are_interpolated_within_buckets() -> None:
    histogram = Histogram(BOUNDS)
    assert histogram.read().quantile(0.5) is None
    for value in (1.5, 1.6, 3.0, 3.5):
        histogram.add(value)
    found = histogram.read()
    assert found.quantile(0.5) == 2.0
    assert found.quantile(0.75) == 3.0
    assert found.quantile(1.0) == 4.0
    histogram.add(100.0)
    assert histogram.read().quantile(1.0) == 4.0, "nothing is known above the last bound"


def test_histogram_difference_covers_values_between_readings() -> None:
    histogram = Histogram(BOUNDS)
    histogram.add(1.0)
    earlier = histogram.read()
    histogram.add(3.0)
    histogram.add(3.0)
    between = histogram.read().since(earlier)
    assert (between.counts, between.total) == ((0, 0, 2, 0), 6.0)
    assert earlier.since(histogram.read()) == earlier, "that one was started anew"


def test_commit_latency_is_measured_from_append_to_commit() -> None:
    times = CommitTimes()
    times.on_lead(5)
    times.on_turn(1.0, 5, 5)
    times.on_turn(2.0, 8, 5)
    times.on_turn(3.0, 9, 5)
    assert times.seconds.read().count == 0
    times.on_turn(4.0, 9, 8)
    assert times.seconds.read().total == 2.0
    times.on_lead(9)
    times.on_turn(9.0, 9, 9)
    assert times.seconds.read().count == 1, "what an earlier mastership left is forgotten"


def test_entry_size_is_recorded_once_per_entry() -> None:
    sizes = EntrySizes()
    sizes.on_group(3)
    sizes.on_group(4)
    sizes.on_entry()
    sizes.on_entry()
    assert (sizes.changes.read().count, sizes.changes.read().total) == (1, 7.0)


def test_submit_latency_samples_one_request_per_iteration() -> None:
    async def main() -> None:
        bench = Bench(submit_timeout_seconds=5.0).serve()
        latency = bench.submits.latency_seconds
        futures = [bench.submit() for _ in range(3)]
        bench.flush()
        bench.host.now += 2.0
        late = bench.submit(timeout=1.0)
        bench.flush()
        bench.submits.on_outcomes(1, [b"x"] * 3)
        assert all(future.done() for future in futures)
        assert (latency.read().count, latency.read().total) == (1, 2.0)
        bench.host.now += 2.0
        bench.submits.on_tick(bench.host.now)
        with pytest.raises(Exception, match="request 4 timed out"):
            await late
        bench.submits.on_outcomes(4, [b"x"])
        assert latency.read().count == 1, "nobody waited for it any more"

    run(main())
