"""``serve --outbox-handlers`` and its variable."""

import contextlib
import socket
import sys
import threading

import pytest

from clusterconsensus import OutboxHandler, Participant, SettingsError, Store, sync
from clusterconsensus.cli import main
from clusterconsensus.config.environment import read_variables
from tests.harness.processes import ROOT, Process, read_text
from tests.harness.waiting import until
from tests.participant.environments import environment, variables
from tests.runtime.duties.outbox_world import Shop, pay
from tests.support.patience import PATIENCE

SHOP = "tests.runtime.duties.outbox_world:Shop"
HANDLER = OutboxHandler(Shop.charged, pay)
HANDLERS = [HANDLER]
FUNCTIONS = [pay]


@pytest.mark.parametrize(
    ("state", "handlers", "message"),
    [
        (None, f"{__name__}:HANDLERS", "--outbox-handlers applies only to a class: set --state"),
        (SHOP, "payments", "write package.module:list"),
        (SHOP, "absent_module:handlers", "module 'absent_module' for"),
        (SHOP, f"{__name__}:HANDLER", "must be a list of OutboxHandler"),
        (SHOP, f"{__name__}:FUNCTIONS", "must be a list of OutboxHandler"),
        ("tests.participant.environments:Till", f"{__name__}:HANDLERS", "does not belong"),
    ],
)
def test_invalid_handlers_are_refused_before_writing(state, handlers, message, tmp_path, capsys):
    options = ["--name=a", "--members=a=127.0.0.1:0", "--client=127.0.0.1:0", "--cluster=shop"]
    options += [f"--directory={tmp_path / 'a'}", f"--outbox-handlers={handlers}"]
    with variables():
        assert main(["serve", *options, *([f"--state={state}"] if state else [])]) == 2
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_from_env_refuses_the_variable_unless_an_argument_overrides_it(tmp_path):
    with variables(cluster="shop", directory=tmp_path, outbox_handlers="payments:handlers"):
        Participant.from_env(Shop(), outbox_handlers=HANDLERS)
        with pytest.raises(SettingsError, match=r"OUTBOX_HANDLERS must not .* outbox_handlers="):
            Participant.from_env(Shop())
        with pytest.raises(SettingsError, match="OUTBOX_HANDLERS applies only to a class"):
            Store.from_env()


def test_similar_variable_is_only_reported(caplog):
    with variables(outbox_handler="payments:handlers"):
        assert read_variables() == {}
    assert "CLUSTERCONSENSUS_OUTBOX_HANDLERS" in caplog.text


def test_program_that_calls_main_continues_after_the_member(tmp_path, monkeypatch):
    exits = []
    monkeypatch.setattr("os._exit", exits.append)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    switch_seconds = sys.getswitchinterval()
    threads = set(threading.enumerate())
    with socket.create_server(("127.0.0.1", 0)) as taken, variables(cluster="shop", name="a"):
        options = ["--members=a=127.0.0.1:0", f"--client=127.0.0.1:{taken.getsockname()[1]}"]
        options += [f"--directory={tmp_path / 'a'}", f"--outbox-handlers={__name__}:HANDLERS"]
        assert main(["serve", f"--state={SHOP}", *options]) == 1
    for thread in set(threading.enumerate()) - threads:
        if thread.name == "exit deadline":
            thread.join(PATIENCE)
    assert not exits
    assert sys.getswitchinterval() == pytest.approx(switch_seconds, rel=0.01)


@contextlib.contextmanager
def serving(folder, handlers, **more):
    """Yield a member whose handler has begun the item ``x``."""
    given = environment(
        cluster="shop", name="a", members="a=127.0.0.1:0", client="127.0.0.1:0", directory="a"
    )
    command = [sys.executable, "-m", "clusterconsensus", "serve", f"--state={SHOP}"]
    command.append(f"--outbox-handlers=tests.cli.outbox_handlers:{handlers}")
    given |= {"PYTHONPATH": str(ROOT), **more}
    with Process(command, folder / "log", env=given, cwd=folder) as member:
        until(lambda: "member a started" in member.logged())
        with variables(cluster="shop", directory=folder / "a"), sync.Client.from_env() as client:
            client.call(Shop.order, "x", timeout=PATIENCE)
        until(lambda: read_text(folder / "notes"))
        yield member


@pytest.mark.essential
def test_handler_may_connect_to_its_member_during_a_clean_stop(tmp_path, short_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(short_path / "notify"))
        manager.settimeout(PATIENCE)
        with serving(tmp_path, "using_member", NOTIFY_SOCKET=str(short_path / "notify")) as member:
            member.terminate()
            until(lambda: manager.recv(100) == b"STOPPING=1")
            (tmp_path / "stopping").touch()
            assert member.wait(PATIENCE) == 0
    with variables(cluster="shop", directory=tmp_path / "a", name="a", members="a=127.0.0.1:0"):
        restarted = sync.Participant.from_env(Shop())
    with restarted:
        found = restarted.read(lambda shop: (list(shop.results), list(shop.unpaid)))
    assert found == ([("x", 1, "paid")], ["next"])


@pytest.mark.slow
@pytest.mark.parametrize("handlers", ["leaving_thread", "hanging_in_executor"])
def test_thread_of_a_handler_does_not_prevent_a_successful_exit(handlers, tmp_path):
    with serving(tmp_path, handlers) as member:
        member.terminate()
        assert member.wait(PATIENCE) == 0
        assert "handler has left a thread" in member.logged()
        assert "disk" not in member.logged().partition("stopped cleanly")[2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("handlers", "seconds"), [("reporting", 0.0005), ("reporting_in_many_threads", 0.001)]
)
def test_handlers_run_with_a_short_switch_interval_and_delay_no_exit(handlers, seconds, tmp_path):
    with serving(tmp_path, handlers) as member:
        assert float(read_text(tmp_path / "notes")) == pytest.approx(seconds, rel=0.01)
        member.terminate()
        assert member.wait(PATIENCE) == 0
        assert "timed out" not in member.logged()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "forkserver"])
def test_process_pool_of_a_handler_does_not_stop_the_member(method, tmp_path):
    with serving(tmp_path, "pooling", START_METHOD=method) as member:
        with variables(cluster="shop", directory=tmp_path / "a"), sync.Client.from_env() as client:
            client.call(Shop.order, "y", timeout=PATIENCE)
        until(lambda: read_text(tmp_path / "notes").split() == ["45", "45"])
        member.terminate()
        assert member.wait(PATIENCE) == 0


@pytest.mark.slow
def test_logged_traceback_of_a_handler_escapes_a_users_text(tmp_path):
    with serving(tmp_path, "failing") as member:
        until(lambda: "ValueError: ada\n    FORGED \\x1b[31m" in member.logged())
        assert "\x1b" not in member.logged()
