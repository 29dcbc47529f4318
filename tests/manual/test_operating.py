"""The rules for erasing data, the permission ``submit`` and growing a cluster hold."""

import contextlib
import functools
from pathlib import Path

import pytest

from clusterconsensus import ConsensusError, Machine, Member, Tls, outbox, query, sync
from clusterconsensus.admin import Admin
from clusterconsensus.cli import main
from tests.participant.helpers import Ports
from tests.support.documents import states, value

pytestmark = pytest.mark.slow


class Shop(Machine):
    unpaid: dict[str, int] = {}  # noqa: RUF012
    paid: dict[str, bool] = {}  # noqa: RUF012

    def bill(self, customer: str, cents: int) -> None:
        self.unpaid[customer] = cents

    def cancel(self, customer: str) -> None:
        self._remove(customer)

    def _remove(self, customer: str) -> None:
        del self.unpaid[customer]

    @query
    def debt(self, customer: str) -> int:
        return self.unpaid.get(customer, 0)

    @outbox("unpaid")
    def charged(self, customer: str, cents: int, paid: bool) -> None:
        self.paid[customer] = paid


@pytest.fixture
def ports(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with contextlib.closing(Ports()) as ports:
        yield ports


def shop_member(name, members):
    return sync.Participant(
        cluster="shop", member=name, members=members, state=Shop(), directory=Path.cwd() / name
    )


def files_with(text):
    """Return the top-level files and folders that contain a text."""
    files = (each for each in Path().rglob("*") if each.is_file())
    return {each.parts[0] for each in files if text.encode() in each.read_bytes()}


def download(member, cluster, file, ports):
    address = ports.take()
    with sync.beside(member, functools.partial(Admin, address=address)):
        assert main(["snapshot", "save", file, "--address", address, "--cluster", cluster]) == 0


def restore(file, ports):
    options = ["--name", "a", "--peer-address", ports.take()]
    assert main(["snapshot", "restore", file, "restored", *options]) == 0


def test_deleted_data_of_a_class_outlasts_snapshots_but_not_a_restore(ports):
    assert states("deleted-data-remains")
    with shop_member("a", {"a": ports.take()}) as shop:
        shop.call(Shop.bill, "lovelace", 900)
        shop.call(Shop.cancel, "lovelace")
        for cents in range(3):
            shop.call(Shop.bill, "hopper", cents)
            shop.snapshot()
        download(shop, "shop", "new.snap", ports)
    restore("new.snap", ports)
    assert files_with("hopper") == {"a", "new.snap", "restored"}
    assert files_with("lovelace") == {"a"}


def test_backup_of_a_store_has_deleted_data_until_a_compaction(ports):
    with sync.Store("a", members={"a": ports.take()}, directory=Path.cwd() / "a") as store:
        store.put("kept", "hopper")
        store.put("customer", "lovelace")
        store.delete("customer")
        download(store, "store", "early.snap", ports)
        exec(value("erasure/compact"), {"store": store})
        download(store, "store", "new.snap", ports)
    restore("new.snap", ports)
    assert files_with("hopper") == {"a", "early.snap", "new.snap", "restored"}
    assert files_with("lovelace") == {"a", "early.snap"}


def test_submit_alone_allows_no_query_outbox_method_or_private_method(ports):
    def tls(name):
        files = {"certificate": f"certs/{name}.pem", "key": f"certs/{name}.key"}
        return Tls(**files, authority="certs/authority.pem")

    assert states("submit-allows-every-method")
    assert main(["certs", "cluster", "certs", "a=127.0.0.1"]) == 0
    assert main(["certs", "client", "certs", "web", "--submit"]) == 0
    address = ports.take()
    with (
        shop_member("a", {"a": ports.take()}) as shop,
        sync.beside(shop, functools.partial(Admin, address=address, tls=tls("member-a"))),
        sync.Client([address], "shop", tls=tls("client-web")) as client,
    ):
        client.call(Shop.bill, "ada", 900)
        with pytest.raises(ConsensusError, match="permission"):
            client.read(Shop.debt, "ada")
        with pytest.raises(ConsensusError, match="permission 'read'"):
            client.submit(["debt", ["ada"], {}])
        with pytest.raises(ConsensusError, match="no method '_remove'"):
            client.submit(["_remove", ["ada"], {}])
        with pytest.raises(ConsensusError, match="permission 'admin'"):
            client.call(Shop.charged, "ada", 900, True)
        assert shop.read(lambda state: (dict(state.unpaid), dict(state.paid))) == (
            {"ada": 900},
            {},
        )


def test_class_grows_from_one_listed_member_to_three(ports):
    members = {name: ports.take() for name in "abc"}
    with contextlib.ExitStack() as others:
        with shop_member("a", {"a": members["a"]}) as first:
            first.call(Shop.bill, "ada", 900)
            for name in "bc":
                last = others.enter_context(shop_member(name, members))
                first.add_participant(Member(name, members[name]))
        last.call(Shop.bill, "bob", 5)  # two of three are a majority
        with shop_member("a", members) as first:
            assert [first.read(Shop.debt, name) for name in ("ada", "bob")] == [900, 5]
