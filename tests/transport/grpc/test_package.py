"""The ``grpc`` extra is imported only when used, and the error names it when it is missing."""

import sys

import pytest

from tests.harness.commands import run_process

PROGRAM = """
import sys
import clusterconsensus, clusterconsensus.cli
assert not {"grpc", "google.protobuf"} & set(sys.modules), "loaded without need"
sys.modules["grpc"] = None  # as if it were not installed
try:
    import clusterconsensus.transport.grpc
except ModuleNotFoundError as error:
    print(error)
"""


@pytest.mark.slow
def test_missing_grpc_package_error_names_the_extra() -> None:
    found = run_process([sys.executable, "-c", PROGRAM], check=True, capture_output=True)
    assert found.stdout.decode() == (
        "clusterconsensus.transport.grpc needs grpc, which comes with the extra 'grpc': "
        "pip install 'clusterconsensus[grpc]'\n"
    )
