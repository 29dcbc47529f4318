"""Blocks that end only when they are exited, even if the program drops them.

Python closes a generator when it is collected. A block of ``contextlib.contextmanager`` therefore
ends when the result of ``ExitStack.pop_all`` is dropped, although that must run no callback.
"""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial, wraps
from typing import Any

_entered: set[object] = set()
"""The context managers between their entry and their exit."""


class LastingBlock[ValueT]:
    """A block that enters a new context manager each time, and keeps that until the exit."""

    def __init__(self, make: Callable[[], AbstractContextManager[ValueT]]) -> None:
        self._make = make
        self._managers: list[AbstractContextManager[ValueT]] = []

    def __call__(self, function: Callable[..., Any]) -> Any:
        """Decorate a function. Its calls can overlap, so they must not share this object."""
        decorate: Any = self._make()
        return decorate(function)

    def __enter__(self) -> ValueT:
        manager = self._make()
        value = manager.__enter__()
        self._managers.append(manager)
        _entered.add(manager)
        return value

    def __exit__(self, *details: Any) -> bool | None:
        manager = self._managers.pop()
        _entered.discard(manager)
        return manager.__exit__(*details)


class AsyncLastingBlock[ValueT]:
    """A ``LastingBlock`` for ``async with``."""

    def __init__(self, make: Callable[[], AbstractAsyncContextManager[ValueT]]) -> None:
        self._make = make
        self._managers: list[AbstractAsyncContextManager[ValueT]] = []

    def __call__(self, function: Callable[..., Any]) -> Any:
        """See ``LastingBlock.__call__``."""
        decorate: Any = self._make()
        return decorate(function)

    async def __aenter__(self) -> ValueT:
        manager = self._make()
        value = await manager.__aenter__()
        self._managers.append(manager)
        _entered.add(manager)
        return value

    async def __aexit__(self, *details: Any) -> bool | None:
        manager = self._managers.pop()
        _entered.discard(manager)
        return await manager.__aexit__(*details)


def lasting[**Parameters, ValueT](
    make: Callable[Parameters, AbstractContextManager[ValueT]],
) -> Callable[Parameters, AbstractContextManager[ValueT]]:
    """Make a function of ``contextmanager`` return a ``LastingBlock``."""

    @wraps(make)
    def block(*arguments: Parameters.args, **options: Parameters.kwargs) -> LastingBlock[ValueT]:
        return LastingBlock(partial(make, *arguments, **options))

    return block


def async_lasting[**Parameters, ValueT](
    make: Callable[Parameters, AbstractAsyncContextManager[ValueT]],
) -> Callable[Parameters, AbstractAsyncContextManager[ValueT]]:
    """Make a function of ``asynccontextmanager`` return an ``AsyncLastingBlock``."""

    @wraps(make)
    def block(
        *arguments: Parameters.args, **options: Parameters.kwargs
    ) -> AsyncLastingBlock[ValueT]:
        return AsyncLastingBlock(partial(make, *arguments, **options))

    return block
