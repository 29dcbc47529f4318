"""An object that is passed to another process is refused with the remedy."""

import copy
import pickle
from contextlib import closing

import pytest

from clusterconsensus import Store, sync
from clusterconsensus.client import Client
from clusterconsensus.jobs import Jobs
from clusterconsensus.store import StoreClient
from clusterconsensus.testing import BlockingTemporaryStore
from tests.sync.all_recipes import RECIPES

ADDRESS = "127.0.0.1:1"


def assert_refused(value):
    with pytest.raises(TypeError, match=r"another process: .* create them in that process"):
        pickle.dumps(value)


@pytest.mark.parametrize("client", [StoreClient, sync.StoreClient])
@pytest.mark.parametrize("kind", RECIPES)
def test_recipe_is_not_pickled(client, kind):
    assert_refused(RECIPES[kind](client(ADDRESS), "name"))


@pytest.mark.slow
def test_members_and_clients_are_not_pickled(tmp_path):
    for options in ({}, {"shared": "process"}):
        assert_refused(Store("a", members={"a": ADDRESS}, directory=tmp_path, **options))
        with closing(sync.Store("a", members={"a": ADDRESS}, directory=tmp_path, **options)) as own:
            assert_refused(own)
    assert_refused(Store("a", members={"a": ADDRESS}, directory=tmp_path).participant)
    assert_refused(Client(ADDRESS, "shop"))
    assert_refused(sync.Client(ADDRESS, "shop"))
    assert_refused(Jobs(sync.StoreClient(ADDRESS)))


def test_objects_in_use_are_not_pickled():
    with BlockingTemporaryStore() as store, store.lease(5) as lease:
        with (lock := store.lock("name")):
            assert_refused(lock)
        assert_refused(lease)
        assert_refused(store)


def test_shallow_copy_is_allowed_and_is_not_pickled_either(tmp_path):
    member = Store("a", members={"a": ADDRESS}, directory=tmp_path)
    for original in (StoreClient(ADDRESS), member, member.participant):
        copied = copy.copy(original)
        assert copied is not original
        assert type(copied) is type(original)
        assert vars(copied) == vars(original)
        assert_refused(copied)
