"""The log describes planned events as such."""

import logging

import pytest

from clusterconsensus import StoragePoisonedError, sync
from clusterconsensus.admin import Admin
from tests.participant.helpers import cluster, run
from tests.support.patience import until


@pytest.fixture(autouse=True)
def info(caplog):
    caplog.set_level(logging.INFO)


def test_member_logs_its_clean_stop_once(tmp_path, caplog):
    async def main():
        async with cluster(tmp_path, "a") as held:
            assert "stopped" not in caplog.text
            await held["a"].aclose()
            assert caplog.messages[-1] == "a: stopped cleanly"

    run(main())
    assert caplog.text.count("stopped cleanly") == 1


def test_member_that_has_failed_logs_no_clean_stop(tmp_path, caplog):
    async def main():
        async with cluster(tmp_path, "a") as held:
            held["a"]._driver.fail(StoragePoisonedError("a write failed"))
            with pytest.raises(StoragePoisonedError):
                await held["a"].wait_closed()

    run(main())
    assert "stopped cleanly" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("shared", [False, True])
def test_blocking_store_logs_its_clean_stop(shared, tmp_path, caplog, monkeypatch):
    monkeypatch.setenv("CLUSTERCONSENSUS_DIRECTORY", str(tmp_path))
    with sync.Store.from_env(shared=shared) as store:
        store.put("key", "value")
    assert "local: stopped cleanly" in caplog.text


@pytest.mark.slow
def test_planned_handover_is_logged_with_the_successor(tmp_path, caplog):
    async def main():
        async with cluster(tmp_path, "ab") as held:
            master, successor = sorted("ab", key=lambda name: not held[name].is_master)
            await held[master].transfer_master(successor)
            line = f"{master}: stepped down as master: handed over to member '{successor}'"
            await until(lambda: line in caplog.messages)

    run(main())


def test_admin_listener_logs_no_start_of_an_application(tmp_path, caplog):
    async def main():
        async with (
            cluster(tmp_path, "a") as held,
            Admin(held["a"], address="127.0.0.1:0", probe_address="127.0.0.1:0"),
        ):
            pass

    run(main())
    assert "application" not in caplog.text.lower()
