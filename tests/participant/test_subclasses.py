"""Classes of an application that were written before watches and timers existed."""

from clusterconsensus import Participant
from clusterconsensus.client import Client
from tests.participant.helpers import FAST, Book, make


class Lazy:
    """A proxy like Django's settings, which fails if it is evaluated too early."""

    @property
    def __class__(self):
        raise RuntimeError("the proxy was evaluated")


def test_lazy_class_attribute_of_a_state_is_not_evaluated(tmp_path):
    class Configured(Book):
        settings = Lazy()

    state = Configured()
    assert make(tmp_path, "a", {"a": "127.0.0.1:0"}, state=state).state is state


def test_subclass_of_participant_keeps_its_own_attributes(tmp_path):
    class Shop(Participant):
        def __init__(self, **options):
            self._timers = self._watchers = self._lifecycle = "own"
            super().__init__(**options)

    members = {"a": "127.0.0.1:0"}
    shop = Shop(
        cluster="shop", member="a", members=members, state=Book(), directory=tmp_path, settings=FAST
    )
    assert (shop._timers, shop._watchers, shop._lifecycle) == ("own", "own", "own")


def test_subclass_of_client_keeps_its_own_attributes():
    class Till(Client):
        def __init__(self):
            self._watches = "own"
            super().__init__("127.0.0.1:1", "shop")

    assert Till()._watches == "own"
