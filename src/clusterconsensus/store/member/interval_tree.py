"""A set of key ranges that finds those containing a key in logarithmic time.

The tree is a treap ordered by range. Each node also knows the highest end in its subtree, which
lets a search skip subtrees that end before the key.
"""

from random import Random

type Interval = tuple[bytes, bytes]
"""The first key of a range, and its exclusive end."""


class _Node:
    __slots__ = ("highest_end", "interval", "left", "priority", "right")

    def __init__(self, interval: Interval, priority: float) -> None:
        self.interval = interval
        self.priority = priority
        self.highest_end = interval[1]
        self.left: _Node | None = None
        self.right: _Node | None = None

    def updated(self) -> _Node:
        """Recompute ``highest_end`` after a child has changed, and return this node."""
        highest = self.interval[1]
        for child in (self.left, self.right):
            if child is not None and child.highest_end > highest:
                highest = child.highest_end
        self.highest_end = highest
        return self


class IntervalTree:
    """A set of distinct intervals."""

    def __init__(self) -> None:
        self._root: _Node | None = None
        self._rng = Random(0)  # seeded, so that simulations are reproducible

    def add(self, interval: Interval) -> None:
        """Add an interval."""
        below, above = _split(self._root, interval)
        self._root = _join(_join(below, _Node(interval, self._rng.random())), above)

    def discard(self, interval: Interval) -> None:
        """Remove an interval if it is present."""
        self._root = _join(*_split(self._root, interval))

    def containing(self, key: bytes) -> list[Interval]:
        """Return the intervals that contain a key."""
        found = []
        subtrees = [self._root]
        # The list grows during the loop. A subtree is skipped if all its intervals end too early.
        for node in subtrees:
            if node is not None and key < node.highest_end:
                subtrees.append(node.left)
                # Otherwise this interval starts after the key, and so do all in its right subtree.
                if node.interval[0] <= key:
                    subtrees.append(node.right)
                    if key < node.interval[1]:
                        found.append(node.interval)
        return found


def _split(node: _Node | None, interval: Interval) -> tuple[_Node | None, _Node | None]:
    """Return the trees below and above an interval, without the interval itself."""
    if node is None:
        return None, None
    if node.interval == interval:
        return node.left, node.right
    if node.interval < interval:
        node.right, above = _split(node.right, interval)
        return node.updated(), above
    below, node.left = _split(node.left, interval)
    return below, node.updated()


def _join(below: _Node | None, above: _Node | None) -> _Node | None:
    """Merge two trees. Every interval in ``below`` must sort before those in ``above``."""
    if below is None or above is None:
        return below or above
    # The root with the higher random priority stays on top, which keeps the tree balanced.
    if below.priority > above.priority:
        below.right = _join(below.right, above)
        return below.updated()
    above.left = _join(below, above.left)
    return above.updated()
