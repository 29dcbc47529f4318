"""Calls the job of a queue or a schedule, so that a job that did not finish counts as failed."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import TypeVar

ArgumentT = TypeVar("ArgumentT")


async def await_job(job: Callable[[ArgumentT], object], argument: ArgumentT) -> None:
    """Call a job and await its result. Only a cancellation of this task is raised as one."""
    task = asyncio.current_task()
    assert task is not None
    cancelling = task.cancelling()
    try:
        if inspect.isawaitable(result := job(argument)):
            await result
        else:
            _check_finished(result)
    except asyncio.CancelledError as error:
        if task.cancelling() > cancelling:
            raise
        raise RuntimeError("the job awaited a task or future that was cancelled") from error


def call_job(job: Callable[[ArgumentT], object], argument: ArgumentT) -> None:
    """Call a job in a thread that has no event loop."""
    try:
        _check_finished(job(argument))
    except asyncio.CancelledError as error:  # from the job's own ``asyncio.run``
        raise RuntimeError("the job was cancelled") from error


def _check_finished(result: object) -> None:
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the job returned a coroutine, which a blocking store cannot await")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the job returned a generator instead of running; remove its 'yield'")
