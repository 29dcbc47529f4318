import pytest

from clusterconsensus.machine.cells import switch


@pytest.fixture(autouse=True)
def on_cells(monkeypatch):
    monkeypatch.setattr(switch, "IS_ON", True)
