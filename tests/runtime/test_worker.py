"""The worker thread for blocking calls: ordering, errors and shutdown."""

import asyncio
import threading
import weakref
from unittest.mock import Mock

import pytest

from clusterconsensus.runtime.worker import ThreadWorker, Worker, call
from tests.runtime.helpers import run
from tests.support.patience import PATIENCE, until


def test_calls_run_in_order_in_one_other_thread() -> None:
    async def main() -> None:
        worker: Worker = ThreadWorker("one")
        seen: list[tuple[int, str]] = []
        finished = asyncio.Event()
        loop_thread = threading.current_thread()

        def done(_: None, error: Exception | None) -> None:
            assert error is None
            assert threading.current_thread() is loop_thread
            finished.set()

        for number in range(200):
            worker.call(
                lambda number=number: seen.append(  # type: ignore[misc]  # bound early
                    (number, threading.current_thread().name)
                ),
                done if number == 199 else lambda result, error: None,
            )
        await finished.wait()
        assert seen == [(number, "one") for number in range(200)]
        await worker.aclose()

    run(main())


def test_worker_returns_results_and_propagates_errors() -> None:
    async def main() -> None:
        worker = ThreadWorker("two")
        assert await call(worker, lambda: 3) == 3
        with pytest.raises(ZeroDivisionError):
            await call(worker, lambda: 1 // 0)
        assert await call(worker, lambda: "after") == "after"
        await worker.aclose()

    run(main())


def test_close_finishes_queued_calls_and_ends_thread() -> None:
    async def main() -> None:
        worker = ThreadWorker("three")
        gate = threading.Event()
        seen: list[int] = []
        worker.call(lambda: gate.wait(30), lambda result, error: None)
        worker.call(lambda: seen.append(1), lambda result, error: None)
        closing = asyncio.ensure_future(worker.aclose())
        await asyncio.sleep(0)
        assert not closing.done()
        gate.set()
        await closing
        assert seen == [1]
        assert "three" not in [thread.name for thread in threading.enumerate()]
        await worker.aclose()

    run(main())


def test_closing_unused_worker_starts_no_thread() -> None:
    async def main() -> None:
        await ThreadWorker("four").aclose()
        assert "four" not in [thread.name for thread in threading.enumerate()]

    run(main())


def test_an_idle_thread_ends_and_the_next_call_starts_another() -> None:
    def names() -> list[str]:
        return [thread.name for thread in threading.enumerate()]

    async def main() -> None:
        worker = ThreadWorker("seven", idle_seconds=0.001)
        for number in range(20):
            assert await call(worker, lambda number=number: number) == number  # type: ignore[misc]
            if number % 2:
                await until(lambda: "seven" not in names())
        await worker.aclose()
        assert "seven" not in names()

    run(main())


def test_cancelling_the_wait_does_not_cancel_the_call() -> None:
    async def main() -> None:
        worker = ThreadWorker("five")
        gate = threading.Event()
        seen: list[int] = []

        def work() -> None:
            gate.wait(30)
            seen.append(1)

        waiting = asyncio.ensure_future(call(worker, work))
        await asyncio.sleep(0)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        gate.set()
        await worker.aclose()
        assert seen == [1]

    run(main())


def test_worker_thread_exits_cleanly_after_loop_is_closed() -> None:
    gate = threading.Event()

    async def main() -> threading.Thread | None:
        worker = ThreadWorker("six")
        worker.call(lambda: gate.wait(30), lambda result, error: None)
        worker._jobs.put(None)
        return worker._thread

    thread = asyncio.run(main())
    gate.set()
    assert thread is not None
    thread.join(30)
    assert not thread.is_alive()


@pytest.mark.parametrize(
    ("complaint", "runs"),
    [("can't create new thread at interpreter shutdown", True), ("can't start new thread", False)],
)
def test_thread_start_failure_is_tolerated_only_at_interpreter_shutdown(
    complaint: str, runs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError(complaint)

    async def main() -> None:
        worker = ThreadWorker("six")
        monkeypatch.setattr(threading.Thread, "start", refuse)
        if runs:
            assert await call(worker, lambda: 3) == 3
        else:
            with pytest.raises(RuntimeError, match="can't start"):
                await call(worker, lambda: 3)
        await worker.aclose()

    run(main())


def test_result_is_delivered_once_there_is_memory_again(monkeypatch):
    monkeypatch.setattr("clusterconsensus.runtime.worker.RETRY_SECONDS", 0.0)

    async def main():
        loop, worker = asyncio.get_running_loop(), ThreadWorker("eight")

        def fail_once(*_):
            del loop.call_soon_threadsafe
            raise MemoryError

        loop.call_soon_threadsafe = fail_once
        assert await asyncio.wait_for(call(worker, lambda: 3), PATIENCE) == 3
        await worker.aclose()

    asyncio.run(main())


def test_thread_that_cannot_start_fails_only_its_call(monkeypatch):
    async def main():
        worker, errors = ThreadWorker("nine"), []
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("no thread")))
            worker.call(lambda: 3, lambda _, error: errors.append(str(error)))
        assert await call(worker, lambda: 4) == 4
        assert errors == ["no thread"]
        await worker.aclose()

    run(main())


def test_idle_worker_does_not_keep_its_last_job() -> None:
    async def main() -> None:
        worker, value = ThreadWorker("idle"), {1}
        kept = weakref.ref(value)
        await call(worker, value.copy)
        del value
        await until(lambda: kept() is None)
        assert worker._thread is not None
        await worker.aclose()

    run(main())
