"""The admin listener of a blocking participant or store."""

import urllib.request
from pathlib import Path

from clusterconsensus.admin import Admin
from clusterconsensus.sync import Store, StoreClient, beside
from tests.sync.helpers import founded
from tests.transport.helpers import free_port


def test_a_blocking_participant_has_an_admin_listener(tmp_path: Path) -> None:
    with (
        founded(tmp_path) as participant,
        beside(participant, lambda twin: Admin(twin, address="127.0.0.1:0")) as admin,
        urllib.request.urlopen(f"http://{admin.address}/readyz") as response,
    ):
        assert response.read() == b"ok\n"


def test_blocking_store_serves_clients_through_admin_listener(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with (
        Store("a", members={"a": address}, directory=tmp_path / "a") as store,
        beside(store, lambda twin: Admin(twin, address="127.0.0.1:0")) as admin,
        StoreClient([str(admin.address)]) as client,
    ):
        store.put("color", "red")
        assert client.get("color") == b"red"
