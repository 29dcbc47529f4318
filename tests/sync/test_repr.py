"""Stores, recipes and entries show what they are, without a request."""

import functools

import pytest

from clusterconsensus import Store, sync
from clusterconsensus.client import Client
from clusterconsensus.jobs import Jobs
from clusterconsensus.store import StoreClient
from clusterconsensus.testing import BlockingTemporaryStore
from tests.sync.all_recipes import RECIPES


@pytest.mark.parametrize("kind", RECIPES)
def test_recipe_shows_its_class_and_its_escaped_name_without_a_cluster(kind):
    name = "map:ré\n\x1b"
    assert repr(RECIPES[kind](StoreClient("127.0.0.1:1"), name)) == f"<{kind} {name!r}>"
    blocking = RECIPES[kind](sync.StoreClient("127.0.0.1:1"), name)
    assert repr(blocking) == f"<blocking {kind} {name!r}>"


def test_long_name_is_truncated():
    assert len(repr(StoreClient("127.0.0.1:1").counter(b"\xff" * 5000))) < 220


def test_stores_and_clients_show_their_cluster_before_they_start(tmp_path):
    options = {"members": {"a": "127.0.0.1:1"}, "directory": tmp_path}
    assert repr(Store("a", **options)) == "<Store 'a' of cluster 'store'>"
    assert repr(Store("a", **options).participant) == "<Participant 'a' of cluster 'store'>"
    assert repr(sync.Store("a", **options)) == "<blocking Store 'a' of cluster 'store'>"
    assert repr(Store("a", **options, shared="process")) == f"<SharedStore in '{tmp_path}'>"
    assert repr(StoreClient("h:1,h:2")) == "<StoreClient of cluster 'store' at ['h:1', 'h:2']>"
    assert repr(Client("h:1", "shop")) == "<Client of cluster 'shop' at ['h:1']>"


def test_entry_shows_its_delivery_but_not_its_value_and_a_lease_its_state():
    with BlockingTemporaryStore() as store:
        id = store.queue("mails").put("secret")
        with store.queue("mails").take() as entry:
            assert repr(entry) == f"Entry(id={id!r}, tries=1, token={entry.token})"
        with store.lease(5) as lease:
            assert repr(lease) == f"<blocking Lease {lease.id:x}, ttl=5, alive=True>"
        assert repr(lease).endswith("alive=False>")


@pytest.mark.parametrize(("kind", "prefix"), [(StoreClient, ""), (sync.StoreClient, "blocking ")])
def test_presence_shows_its_group_and_member_but_not_its_data(kind, prefix):
    presence = kind("127.0.0.1:1").group("workers").join("a", "secret")
    assert repr(presence) == f"<{prefix}Presence 'workers/a'>"


def test_claim_shows_no_value_in_its_block_or_after_the_store_has_closed():
    with BlockingTemporaryStore() as store:
        store.queue("mails").put("secret")
        with (claim := store.queue("mails").take()):
            assert repr(claim) == "<blocking QueueClaim 'mails'>"
    assert repr(claim) == "<blocking QueueClaim 'mails'>"


def send(mail: str, password=""): ...


@pytest.mark.parametrize("kind", [StoreClient, sync.StoreClient])
def test_jobs_show_their_names_but_no_bound_arguments(kind):
    jobs = Jobs(kind("127.0.0.1:1"))
    assert repr(jobs) == "<Jobs []>"
    assert repr(jobs.queue("mails")(send)) == "<Job send>"
    jobs.schedule("report", every=60)(lambda: None)
    assert repr(jobs) == "<Jobs [queue 'mails', schedule 'report']>"
    bound = functools.partial(send, password="secret")
    assert repr(jobs.queue("x" * 300, str)(bound)) == "<Job partial>"
    assert len(repr(jobs)) < 220
