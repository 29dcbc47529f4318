"""Process-wide setup shared by all tests."""

import asyncio
import gc
import itertools
import math
import os
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator
from pathlib import Path

import pytest

from clusterconsensus.testing import harness
from tests.harness.ports import free_ports, port_scope
from tests.support.costs import QUICK_SECONDS, cpu_seconds, must_be_quick
from tests.support.guarantees import named_tests
from tests.support.patience import BUSY, PATIENCE
from tests.support.programs import require
from tests.support.released_ports import BindWatch
from tests.support.searches import sample

MOST_WORK_SECONDS = 60.0
"""The CPU time limit of one test, including its subprocesses. It is independent of the machine's
load; pytest's timeout only ends tests that hang."""

SAMPLED_PARAMETERS = {"seed", "feature_level", "level", "kind", "role", "shared", "store"}
"""The names under which tests take seeds, feature levels and kinds of store."""

SAMPLED_SHARE = 1 / 4
"""The part of each test's slow cases that ``--sample-slow`` keeps, rounded up."""

YOUNG_OBJECTS = 10_000
"""The garbage collector's first threshold. With Python's own, collections slow the run."""
FREEZE_EVERY_TESTS = 50
_finished_tests = itertools.count(1)
_costly_tests: list[str] = []


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--sample-slow", action="store_true", help="run a fixed sample of each test's slow cases"
    )
    parser.addoption(
        "--list-costly", type=Path, help="file for the quick tests that exceed their CPU time"
    )


def pytest_configure() -> None:
    """Set up the environment, which subprocesses inherit. Skip the system's CA certificates, which
    take 0.1 s to load. Restore SIGINT, which shells ignore in background jobs."""
    gc.set_threshold(YOUNG_OBJECTS)
    os.environ["SSL_CERT_FILE"] = os.devnull
    os.environ["TEST_BUSY_FACTOR"] = str(BUSY)  # parallel workers must sort by the same timeouts
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # under nohup
        signal.signal(signal.SIGHUP, lambda *_: None)  # subprocesses then get the default action


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Apply the markers ``sample`` and ``costly`` to a test's cases, before any is deselected."""
    cases = yield
    if isinstance(cases, list) and cases:
        if marker := cases[0].get_closest_marker("costly"):
            _keep_quick(cases, *marker.args)
        if marker := cases[0].get_closest_marker("sample"):
            count, *sampled = marker.args
            if not sampled or not SAMPLED_PARAMETERS.issuperset(sampled):
                raise ValueError(f"sample() must name some of {sorted(SAMPLED_PARAMETERS)}")
            distinct = defaultdict(list)
            for case in cases:
                others = case.callspec.params.items()
                distinct[tuple(id(value) for key, value in others if key not in sampled)].append(
                    case
                )
            for repetitions in distinct.values():
                _keep_quick(repetitions, count)
    return cases


def _keep_quick(cases: list[pytest.Item], count: int) -> None:
    quick = {each.name: each for each in cases if not _is_slow(each)}
    for name in quick.keys() - sample(quick, count):
        quick[name].add_marker("slow")


def _is_slow(item: pytest.Item) -> bool:
    return item.get_closest_marker("slow") is not None or any(
        all(item.callspec.params[name] in values for name, values in marker.kwargs.items())
        for marker in item.iter_markers("slow_with")
    )


def pytest_itemcollected(item: pytest.Item) -> None:
    """Apply the marker ``slow_with``."""
    if _is_slow(item):
        item.add_marker("slow")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Run the slowest tests first, so that none of them delays the end of the run."""
    if config.getoption("sample_slow"):
        omitted = _outside_the_sample(items)
        config.hook.pytest_deselected(items=list(omitted))
        items[:] = [item for item in items if item not in omitted]

    def seconds(item: pytest.Item) -> float:
        limit = item.get_closest_marker("timeout")
        return float(limit.args[0]) if limit else 0.0

    items.sort(key=seconds, reverse=True)


def _outside_the_sample(items: list[pytest.Item]) -> set[pytest.Item]:
    """Return the slow cases to omit. Each test keeps at least one."""
    tests = defaultdict(dict)
    for item in filter(_is_slow, items):
        tests[item.nodeid.partition("[")[0]][item.name] = item
    omitted = set()
    for cases in tests.values():
        shuffled = [cases[name] for name in sample(cases, len(cases))]
        count = math.ceil(len(cases) * SAMPLED_SHARE)
        omitted.update(sorted(shuffled, key=_has_marked_parameter)[count:])
    return omitted


def _has_marked_parameter(item: pytest.Item) -> bool:
    """Return whether a case may be skipped, or repeats its test for an older level or release."""
    return hasattr(item, "callspec") and bool(item.callspec.marks)


def pytest_collection_finish() -> None:
    """Exclude the collected objects from garbage collection, which many tests trigger."""
    if hypothesis := sys.modules.get("hypothesis"):
        # Its first run warns if the collector finds no owner of its random generator.
        settings = hypothesis.settings(database=None)
        hypothesis.find(hypothesis.strategies.none(), lambda _: True, settings=settings)
    gc.collect()
    gc.freeze()


def pytest_runtest_logfinish() -> None:
    """Also exclude what finished tests have left alive, such as their reports."""
    if next(_finished_tests) % FREEZE_EVERY_TESTS == 0:
        gc.collect()
        gc.freeze()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Check the marker ``needs``, after ``skipif`` and before any fixture."""
    for marker in item.iter_markers("needs"):
        require(*marker.args)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Fail a test that takes a minute, unless it is marked as a search or as slow."""
    before = cpu_seconds()
    yield
    spent = cpu_seconds() - before
    if spent >= QUICK_SECONDS and must_be_quick(item):
        _costly_tests.append(item.nodeid)
    if not (item.get_closest_marker("search") or item.get_closest_marker("slow")):
        assert spent < MOST_WORK_SECONDS, f"it took {spent:.0f} s of the processor"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a quick test of a guarantee if it is skipped, or is expected to fail."""
    report = yield
    if report.skipped and not _is_slow(item) and item.nodeid.partition("[")[0] in named_tests():
        report.outcome = "failed"
        report.longrepr = f"the test of a guarantee must not be skipped: {report.longrepr}"
        vars(report).pop("wasxfail", None)
    return report


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Add this worker's costly tests to the list that ``make costs`` repeats."""
    if path := session.config.getoption("list_costly"):
        with path.open("a") as file:
            file.write("".join(f"{name}\n" for name in _costly_tests))


@pytest.fixture(scope="session", autouse=True)
def bind_watch() -> Iterator[BindWatch]:
    """Watch the binds of all tests and fixtures. ``TransportSuite`` gets reserved ports too: it
    cannot reserve them itself, because a user's transport may bind without ``SO_REUSEADDR``."""
    with BindWatch().installed() as watch, pytest.MonkeyPatch.context() as patch:
        patch.setattr(harness, "free_address", lambda: f"127.0.0.1:{free_ports(1)[0]}")
        yield watch


@pytest.fixture(scope="session", autouse=True)
def nested_temporary_root(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Give a pytest that a test starts a temporary root of its own. In the shared root, it would
    delete the gigabytes of earlier runs before it exits, which can take minutes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTEST_DEBUG_TEMPROOT", str(tmp_path_factory.getbasetemp()))
        yield


@pytest.fixture(autouse=True)
def reserved_ports(bind_watch: BindWatch) -> Iterator[None]:
    """Keep a test's ports reserved, and fail a test that binds a released port."""
    with port_scope():
        yield
    released, bind_watch.released = bind_watch.released, []
    assert not released, f"ports {released} were bound without a reservation: use Ports"


class RelayedCapture:
    """pytest's ``caplog``, which first waits for the records that loop threads have logged."""

    def __init__(self, capture: pytest.LogCaptureFixture) -> None:
        self._capture = capture

    def __getattr__(self, name: str) -> object:
        _wait_for_relayed_records()
        return getattr(self._capture, name)


def _wait_for_relayed_records() -> None:
    log_relay = sys.modules.get("clusterconsensus.sync.log_relay")
    if log_relay is not None and (newest := log_relay.RELAY.newest) is not None:
        assert newest.done.wait(PATIENCE), "a log handler hangs"


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> RelayedCapture:
    """Make ``caplog`` independent of the load: a blocking call waits only briefly for handlers."""
    _wait_for_relayed_records()  # those of earlier tests
    return RelayedCapture(caplog)


@pytest.fixture
def restart_timeout() -> Callable[[object], None]:
    """Provide a callback for each result of a search, so that only a search that hangs times out.

    Its total time depends on the machine, and on the tests that run beside it.
    """
    seconds, _ = signal.getitimer(signal.ITIMER_REAL)  # set by pytest-timeout

    def restart(_result: object) -> None:
        signal.setitimer(signal.ITIMER_REAL, seconds)

    return restart


@pytest.fixture
def without_collections() -> Iterator[None]:
    """Pause the garbage collector for a test that exhausts the stack. A collection near the
    recursion limit would make the finalizers of other tests' garbage fail."""
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def short_path() -> Iterator[Path]:
    """Provide a folder for releases before 0.8.0, whose sockets need a short path without /proc."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        yield Path(folder).resolve()


@pytest.fixture(params=["asyncio", "uvloop"])
def each_loop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run a test twice: ``asyncio.run`` uses the standard loop, and then uvloop."""
    new_loop = asyncio.SelectorEventLoop
    if request.param == "uvloop":
        new_loop = pytest.importorskip("uvloop").new_event_loop
    monkeypatch.setattr("asyncio.events.new_event_loop", new_loop)
    return request.param
