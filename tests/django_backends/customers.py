"""The load on ``shop``, and what its acknowledged requests oblige the hosts to."""

import contextlib
import itertools
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

from tests.django_backends.hosts import LIMIT
from tests.harness.waiting import until

MAX_ROUNDS = 2000


class Customers:
    """Sends each customer's requests to the hosts in turn."""

    def __init__(self, hosts):
        self.hosts = hosts
        self.baskets = {}
        """The acknowledged items, by session cookie."""
        self.orders = {}
        """The numbers of the acknowledged tasks, by id."""
        self.limited = defaultdict(list)
        """The replies, by limited path. None is a request that the killed host may have counted."""
        self._coupons = itertools.count()
        self._steps = [self._fill_basket, self._search, self._order, *[self._redeem] * 3]
        self._rounds = [0] * len(self._steps)
        self._loops = []

    def _get(self, turn, path, cookie=""):
        alive = [host for host in self.hosts if not host.is_killed]
        host = alive[turn % len(alive)]
        reply = host.get(path, cookie)
        assert reply.status in (200, 429) if reply else host.is_killed, (host.name, path, reply)
        return reply

    def _fill_basket(self, turn):
        cookie, items = "", []
        for item in range(3):
            if reply := self._get(turn + item, f"/basket/{item}", cookie):
                cookie = cookie or reply.cookie
                items.append(item)
        self.baskets[cookie] = items

    def _search(self, turn):
        """Send one request at a time, because the throttle reads and writes in two steps."""
        path = f"/search/user-{turn // (LIMIT + 2)}"
        self.limited[path].append(self._get(turn, path))

    def _redeem(self, _):
        """Compete with the other threads for one limit."""
        turn = next(self._coupons)
        path = f"/coupon/coupon-{turn // (2 * LIMIT)}"
        self.limited[path].append(self._get(turn, path))

    def _order(self, turn):
        if reply := self._get(turn, f"/order/{turn + 1}"):
            self.orders[reply.value] = turn + 1

    @contextlib.contextmanager
    def active(self):
        """Return a block during which the requests are sent."""
        is_done = threading.Event()

        def repeat(index, step):
            while self._rounds[index] < MAX_ROUNDS and not is_done.wait(0.02):
                step(self._rounds[index])
                self._rounds[index] += 1

        with ThreadPoolExecutor(len(self._steps)) as pool:
            self._loops = [pool.submit(repeat, *each) for each in enumerate(self._steps)]
            try:
                yield
            finally:
                is_done.set()
        for loop in self._loops:
            loop.result()

    def wait_for_rounds(self, count):
        """Wait until each kind of request has been repeated so many more times."""
        goals = [done + count for done in self._rounds]

        def is_reached():
            for loop in self._loops:
                assert not loop.done(), loop.result() or "the load has ended too early"
            return all(done >= goal for done, goal in zip(self._rounds, goals, strict=True))

        until(is_reached, f"{count} more rounds are done", pause=0.02)

    def lost_sessions(self):
        """Return the sessions that lack an acknowledged write."""
        return [
            cookie
            for turn, (cookie, items) in enumerate(self.baskets.items())
            if not set(items) <= set(self._get(turn, "/basket", cookie).value)
        ]

    def wrong_limits(self):
        """Use up each limit, and return the paths that admitted too many requests, or too few."""
        wrong = []
        for path, replies in self.limited.items():
            for turn in range(LIMIT + 1):
                replies.append(self._get(turn, path))
                if replies[-1].status == 429:
                    break
            admitted = sum(reply.status == 200 for reply in replies if reply)
            if not LIMIT - replies.count(None) <= admitted <= LIMIT:
                wrong.append(path)
        return wrong
