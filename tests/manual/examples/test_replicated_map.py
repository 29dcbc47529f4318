"""The replicated map example, over each transport that it supports."""

import signal
from pathlib import Path

import pytest

from clusterconsensus import transports
from tests.harness.ports import free_ports
from tests.manual.examples.programs import Program, Programs


@pytest.mark.slow
@pytest.mark.parametrize("transport", transports())
def test_replicated_map_survives_loss_of_one_of_three_nodes(transport: str, tmp_path: Path) -> None:
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with Programs("replicated_map.py") as programs:

        def start(number: int) -> Program:
            return programs.start(
                *("-listen", addresses[number], "-cluster", "shop", "-interval", "0.05"),
                *("-transport", transport, "-directory", str(tmp_path / str(number))),
                *(("-initMaster", "-participants", ",".join(addresses[1:])) if not number else ()),
            )

        first, second, third = (start(number) for number in range(3))
        first.until(f"{addresses[1]} has joined")
        for node in (second, third):
            assert addresses[0] in node.until("is up")
        assert "value" in third.until("strings: {")
        first.kill()
        while addresses[0] in second.until("is up"):
            pass  # printed before the others elected a new master
        again = start(0)
        again.until("is up")
        for node in (again, second, third):
            node.signal(signal.SIGINT)
            assert node.end() == 0
