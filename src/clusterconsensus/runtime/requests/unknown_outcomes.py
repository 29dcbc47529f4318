"""Storage of requests with an unknown outcome, so that ``retry`` can resend them.

While a request is stored, every member keeps the results of all later requests of the session. The
storage is therefore bounded, and evicts the oldest request first.
"""

from clusterconsensus.consensus.sessions import Request

MAX_UNKNOWN = 1_024


class UnknownOutcomes:
    """A bounded table of requests with an unknown outcome, by request number.

    Arguments:
        most_bytes: Maximum total size of the requests.
        most_results: A request is evicted after this many bytes of later results.
    """

    def __init__(self, most_bytes: int, most_results: int) -> None:
        self._max_bytes = most_bytes
        self._max_result_bytes = most_results
        self._requests: dict[int, tuple[Request, int, int]] = {}
        """Each request, its size, and the result bytes received before it was added."""
        self._size = 0
        self._total_result_size = 0

    def __len__(self) -> int:
        return len(self._requests)

    @property
    def lowest(self) -> int:
        """The lowest stored request number, which need not be the first one added."""
        return min(self._requests)

    def add(self, number: int, request: Request, size: int) -> None:
        """Remember a request, and evict the oldest ones while there are too many or too large."""
        self._requests[number] = (request, size, self._total_result_size)
        self._size += size
        while len(self._requests) > MAX_UNKNOWN or (
            self._size > self._max_bytes and self._requests
        ):
            self.pop(next(iter(self._requests)))

    def pop(self, number: int) -> Request | None:
        """Remove and return a request, or return None if it is not stored."""
        request, size, _ = self._requests.pop(number, (None, 0, 0))
        self._size -= size
        return request

    def on_results(self, size: int) -> None:
        """Count ``size`` bytes of new results; evict requests whose later results exceed the limit.

        While a request in this table can be retried, every member must keep the results of all
        later requests of the session. Evicting the request lets the members free that memory.
        """
        self._total_result_size += size
        while self._requests:
            oldest = next(iter(self._requests))
            _, _, received_before = self._requests[oldest]
            if self._total_result_size - received_before <= self._max_result_bytes:
                break
            self.pop(oldest)

    def clear(self) -> None:
        """Remove all requests."""
        self._requests.clear()
        self._size = 0
