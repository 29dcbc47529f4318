"""The packages of the ``http`` extra are imported only by the modules that need them."""

import sys

import pytest

from tests.harness.commands import run_process
from tests.support.patience import PATIENCE

PROGRAM = """
import sys
import clusterconsensus
import clusterconsensus.transport.http
extra = {"httptools", "starlette", "uvicorn"}
assert not extra & set(sys.modules), extra & set(sys.modules)
for name in extra:
    sys.modules[name] = None
import clusterconsensus.client
try:
    clusterconsensus.client.Client("127.0.0.1:1", "shop")
except ModuleNotFoundError as error:
    print(error)
for module in ("transport.asgi.listener", "transport.http.transport", "admin", "store.shared"):
    try:
        __import__(f"clusterconsensus.{module}")
    except ModuleNotFoundError as error:
        print(error)
try:
    clusterconsensus.transport.http.HttpTransport
except ModuleNotFoundError as error:
    print(error)
for name in extra:
    del sys.modules[name]
import clusterconsensus.admin
"""


@pytest.mark.slow
def test_missing_package_error_names_the_http_extra() -> None:
    run = run_process(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=PATIENCE
    )
    assert not run.stderr
    lines = run.stdout.splitlines()
    assert len(lines) == 6
    for line in lines:
        assert "which comes with the extra 'http': pip install 'clusterconsensus[http]'" in line
    assert "clusterconsensus.client.http needs httptools" in lines[0]
