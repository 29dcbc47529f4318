"""Keeps expected errors out of reference cycles."""


class WithoutTraceback:
    """A block that errors of one class leave without their traceback and their context.

    asyncio and gRPC keep some errors in a variable of a frame that the traceback refers to. That
    cycle would keep a closed connection, with its buffers, until a garbage collection.
    """

    def __init__(self, kind: type[BaseException]) -> None:
        self._kind = kind

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, self._kind):
            error.__traceback__ = error.__context__ = None
