"""A state wrapper that turns the findings of the call detector into errors."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from clusterconsensus.machine.protection.forbidden_calls import (
    ADVICE,
    CallDetector,
    ForbiddenCall,
)
from clusterconsensus.state import Context, Readable, State


class ForbiddenCallError(BaseException):
    """A monitored state machine made a forbidden call, which ``call`` describes.

    This is not an ``Exception``, so that it cannot be mistaken for an outcome of ``apply``. It is
    raised after the method has ended, so the method cannot catch it.
    """

    def __init__(self, call: ForbiddenCall) -> None:
        super().__init__(f"{call}. {ADVICE[call.kind]}")
        self.call = call


class _Watched:
    """A state wrapper that raises after a forbidden call, and delegates all other attributes."""

    def __init__(self, state: State) -> None:
        self._state = state

    def apply(self, change: Any, context: Context) -> Any:
        return self._listen(self._state.apply, change, context)

    def snapshot(self) -> bytes | Iterable[bytes]:
        taken = self._listen(self._state.snapshot)
        return taken if isinstance(taken, bytes) else self._chunks(taken)

    def _chunks(self, taken: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the chunks of a snapshot lazily, monitoring the production of each."""
        chunks = iter(taken)

        def snapshot() -> bytes | None:
            return next(chunks, None)

        while (chunk := self._listen(snapshot)) is not None:
            yield chunk

    def install(self, snapshot: Readable) -> None:
        self._listen(self._state.install, snapshot)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._state, name)

    @staticmethod
    def _listen[**Arguments, Result](
        function: Callable[Arguments, Result], *arguments: Arguments.args, **named: Arguments.kwargs
    ) -> Result:
        detector = CallDetector()
        try:
            result = detector.run(function, *arguments, **named)
        except Exception as error:
            if detector.calls:
                raise ForbiddenCallError(detector.calls[0]) from error
            raise
        if detector.calls:
            raise ForbiddenCallError(detector.calls[0])
        return result


def watched(state: State) -> State:
    """Wrap a state so that its methods raise after making a forbidden call.

    Attributes are delegated, so queries can read them. Operators such as ``len(state)`` and
    ``state[key]`` are not.

    The wrapper raises ``ForbiddenCallError`` only after the change was applied, so the state must
    not be used afterwards.
    """
    return _Watched(state)
