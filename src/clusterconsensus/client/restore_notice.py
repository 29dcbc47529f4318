"""Ensures that a program learns when its client has moved to a restored cluster."""

from collections.abc import Callable

from clusterconsensus.errors import WrongClusterError

RESTORED = (
    "the cluster was restored from a backup or recovered, so what this client has read, written or "
    "held may be lost; its later calls use the restored cluster"
)


class RestoreNotice:
    """A block around each call of the program, which raises if a move is still unreported.

    The request that discovers a restore may have been cancelled, or made in the background.

    Arguments:
        is_background: Returns whether the program will not see the current call's error.
    """

    def __init__(self, is_background: Callable[[], bool]) -> None:
        self.is_pending = False
        self._is_background = is_background

    def __enter__(self) -> None:
        if self.is_pending and not self._is_background():
            self.is_pending = False
            raise WrongClusterError(RESTORED)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, WrongClusterError) and not self._is_background():
            self.is_pending = False
