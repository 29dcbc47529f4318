"""A class that the previous release can run too."""

from clusterconsensus import Machine, query


class Till(Machine, atomic_since=1):  # the previous release runs it too
    sold: int = 0

    def sell(self) -> tuple[int, int]:
        self.sold += 1
        return self.sold, self.context.session

    @query
    def total(self) -> int:
        return self.sold
