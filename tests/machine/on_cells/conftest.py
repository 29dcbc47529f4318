import pytest

from clusterconsensus.machine.cells import switch


@pytest.fixture(autouse=True)
def _on_cells(monkeypatch):
    monkeypatch.setattr(switch, "IS_ON", True)
    monkeypatch.setenv("MACHINE_ON_CELLS", "1")
