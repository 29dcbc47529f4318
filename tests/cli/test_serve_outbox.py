"""``serve --outbox-handlers`` and its variable."""

import pytest

from clusterconsensus import OutboxHandler, Participant, SettingsError, Store
from clusterconsensus.cli import main
from clusterconsensus.config.environment import read_variables
from tests.participant.environments import variables
from tests.participant.outbox_world import Shop, pay

SHOP = "tests.participant.outbox_world:Shop"
HANDLER = OutboxHandler(Shop.charged, pay)
HANDLERS = [HANDLER]
FUNCTIONS = [pay]


@pytest.mark.parametrize(
    ("state", "handlers", "message"),
    [
        (None, f"{__name__}:HANDLERS", "--outbox-handlers applies only to a class: set --state"),
        (SHOP, "", "--outbox-handlers: '' does not name a list"),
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
