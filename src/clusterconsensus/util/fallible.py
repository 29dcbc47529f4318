"""Tasks whose work may fail in normal operation.

Error trackers such as Sentry install a task factory that reports each task that raises, even if its
creator handles the error. So an expected error must reach the creator without ending the task.
"""

import asyncio
from collections.abc import Coroutine
from contextvars import Context
from typing import Any

Expected = type[Exception] | tuple[type[Exception], ...]


class FallibleTask[T](asyncio.Future[T]):
    """A replacement for ``asyncio.create_task``, whose task does not raise the ``expected`` errors.

    This future stands for the task. It gets the result or any error of ``work`` in the task's last
    step, so waiters lose no loop iteration, and it logs an error that is never retrieved.
    Cancelling it cancels ``work``, and it is done only when ``work`` has ended. It is never the
    ``current_task``.
    """

    def __init__(
        self,
        work: Coroutine[Any, Any, T],
        expected: Expected,
        *,
        name: str | None = None,
        context: Context | None = None,
    ) -> None:
        super().__init__(loop=asyncio.get_running_loop())
        self._work = work
        self._has_begun = False
        self._early_cancellation: tuple[Any, ...] | None = None
        """The arguments of the ``CancelledError`` that the task's first step must raise."""
        running: Any = self._run(expected, _Closer(work))
        running.__qualname__ = getattr(work, "__qualname__", "work")  # trackers show this name
        self._task = asyncio.create_task(running, name=name, context=context)
        self._task.add_done_callback(self._on_task_done)

    def cancel(self, msg: Any | None = None) -> bool:
        if self.done():
            return super().cancel(msg)  # as for a task, this keeps an unread error out of the log
        if self._has_begun:
            return self._task.cancel(msg)
        # A task that is cancelled now would not enter ``_run``, so this future would end late.
        self._early_cancellation = () if msg is None else (msg,)
        return True

    def is_cancelling(self) -> bool:
        """Return whether the work is unfinished, and a request to cancel it is pending."""
        if self.done():
            return False
        return self._early_cancellation is not None or self._task.cancelling() > 0

    async def _run(self, expected: Expected, closer: _Closer) -> None:
        self._has_begun = True
        try:
            if self._early_cancellation is not None:
                raise asyncio.CancelledError(*self._early_cancellation)
            self.set_result(await self._work)
        except asyncio.CancelledError as cancellation:
            super().cancel(*cancellation.args[:1])
            raise
        except Exception as error:
            self.set_exception(error)
            if not isinstance(error, expected):
                raise
        finally:
            del self  # it would form a reference cycle with the error's traceback

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Cover the endings that ``_run`` misses: ``SystemExit``, or a loop that shuts down."""
        error = None if task.cancelled() else task.exception()
        if not self.done():
            if error is None:
                super().cancel()
            else:
                self.set_exception(error)
        self._work.close()  # it may never have begun
        del self._task, self._work  # a cancelled task keeps its frames, which may refer to this


class _Closer:
    """An argument that closes a coroutine once the frame that holds it is freed.

    A simulated machine that is killed ends its unstarted tasks, and runs none of their callbacks.
    Without this, Python would warn that their work was never awaited.
    """

    def __init__(self, work: Coroutine[Any, Any, object]) -> None:
        self._work = work

    def __del__(self) -> None:
        self._work.close()
