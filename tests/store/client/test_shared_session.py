"""The session that threads share never lets the cluster forget an outcome that is still needed."""

import asyncio
import itertools
import math
import random

import pytest

from clusterconsensus import OutcomeUnknownError, calls
from clusterconsensus.client.responses import Answer
from clusterconsensus.client.session import SESSION_IDLE_SECONDS, WINDOW, SharedSession


class Cluster:
    """Opens sessions, and loses the response to every submit."""

    def __init__(self):
        self.names = []
        self.submits = []

    async def ask(self, call, deadline, **_):
        if isinstance(call, calls.Submit):
            self.submits.append(call)
            raise OutcomeUnknownError("lost")
        self.names.append(call.client)
        return Answer(b"%d" % len(self.names), is_frames=False)


@pytest.fixture
def cluster():
    return Cluster()


@pytest.fixture
def session(cluster):
    session = SharedSession(cluster, random.Random(1).getrandbits)
    renew(session, 0)
    return session


def renew(session, now):
    asyncio.run(session.renew(now, math.inf))


def lose(session, caller):
    id, number, _ = session.take_number(caller, 0)
    with pytest.raises(OutcomeUnknownError):
        asyncio.run(session.send(id, number, ["change"], math.inf))
    del session.taken[caller]


def test_slow_caller_holds_the_window_without_ending_the_session(session):
    assert session.take_number("slow", 0) == (1, 1, 1)
    for number in range(2, WINDOW + 1):
        assert session.take_number("fast", 0) == (1, number, 1)
    assert session.take_number("fast", 0) is None
    del session.taken["slow"]
    renew(session, 0)
    assert session.take_number("next", 0) == (1, WINDOW + 1, WINDOW + 1)


def test_attempt_over_http_acknowledges_neither_taken_nor_unknown_numbers(session, cluster):
    session.take_number("slow", 0)
    lose(session, "fast")
    del session.taken["slow"]
    lose(session, "fast")
    assert [(each.number, each.acked_below) for each in cluster.submits] == [(2, 1), (3, 2)]


def test_number_is_not_acknowledged_before_its_caller_has_listed_it(session):
    def numbers():
        session._window._numbers = itertools.count(2)
        overtaking.append(session.take_number("fast", 0))
        yield 1

    overtaking = []
    session._window._numbers = numbers()
    assert session.take_number("slow", 0) == (1, 1, 1)
    assert overtaking == [(1, 2, 1)]


def test_session_stays_open_for_an_unknown_outcome_that_fills_the_window(session, cluster):
    lose(session, "a")
    for number in range(2, WINDOW + 1):
        assert session.take_number("a", 0) == (1, number, 1)
    assert session.take_number("a", 0) is None
    renew(session, 0)
    assert session.take_number("a", 0) == (2, WINDOW + 2, WINDOW + 2)
    assert len(set(cluster.names)) == 2


def test_idle_session_is_replaced_only_after_its_last_submit(session, cluster):
    session.take_number("slow", 1)
    now = 1 + SESSION_IDLE_SECONDS
    assert session.expires_at == now
    assert session.take_number("fast", now) is None
    renew(session, now)
    assert session.id == 1
    del session.taken["slow"]
    renew(session, now)
    assert session.take_number("fast", now) == (2, 3, 3)
    assert len(set(cluster.names)) == 1  # the same name ends the first session


def test_session_that_the_cluster_has_ended_gives_no_number(session):
    session.id = 0  # as ``send`` leaves it
    assert session.take_number("a", 0) is None
    renew(session, 0)
    assert session.take_number("a", 0) == (2, 2, 2)
