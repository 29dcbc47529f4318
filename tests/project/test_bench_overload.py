"""The stage 'overload' of the benchmark: its CPU limit, its times of recovery, and its table."""

import sys
import time

import pytest

from bench.compare.overload.calls import WINDOW_SECONDS, Calls
from bench.compare.overload.throttle import Throttle
from bench.support import report
from bench.support.figures import Figures, cpu_seconds
from tests.harness.processes import Process
from tests.harness.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmark needs Linux")


@pytest.mark.parametrize(
    ("rates", "seconds"),
    [
        ([10, 7, 12, 10], 0),
        ([0, 6, 10, 10], 4),
        ([0, 10, 6, 10], 6),
        ([10, 10, 10, 6], 8),
        ([0, 0, 0, 0, 10], 8),
    ],
)
def test_recovery_ends_with_the_last_window_below_70_percent(rates, seconds):
    times = [
        100 + WINDOW_SECONDS * window + number / rate
        for window, rate in enumerate(rates)
        for number in range(WINDOW_SECONDS * rate)
    ]
    calls = Calls(succeeded=[99.0] * 50 + times, failed=[101.0] * 50)
    assert calls.recovery_seconds(start=100, seconds=8, offered=10) == seconds


@pytest.mark.slow
def test_throttle_holds_a_busy_process_to_its_share_and_then_releases_it():
    def use_cpu(seconds):
        enough = cpu_seconds(process.pid) + seconds
        until(lambda: cpu_seconds(process.pid) > enough, "the process has used its CPU time")

    with Process([sys.executable, "-S", "-c", "while True: pass"]) as process:
        with Throttle(process.pid, share=0.05):
            began = time.monotonic()
            use_cpu(0.2)
            assert time.monotonic() - began > 1  # 4 s, unless a busy machine delays the thread
        use_cpu(0.05)


@pytest.mark.parametrize("has_etcd", [True, False])
def test_table_has_a_column_for_each_cluster_and_names_a_missing_system(tmp_path, has_etcd):
    figures = Figures()
    figures.add("overload.1.restart.recovery.ours", 16, "s or more")
    figures.add("overload.3.restart.recovery.ours", 4, "s")
    if has_etcd:
        figures.add("overload.3.restart.recovery.etcd", 2, "s")
    built = report.build_report(figures, tmp_path, quick=True, seconds=1, sync_delay_ms=0)
    with report.console.capture() as captured:
        report.print_table(built)
    [row] = [line for line in captured.get().splitlines() if "16 s or more" in line]
    cells = [cell.strip() for cell in row.split("\N{BOX DRAWINGS LIGHT VERTICAL}")[2:-1]]
    assert cells == ["", "16 s or more", "2 s" if has_etcd else "", "4 s"]
    assert ("etcd was not measured" in " ".join(captured.get().split())) != has_etcd
