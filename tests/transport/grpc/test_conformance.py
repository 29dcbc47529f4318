"""The conformance suite of transports, with and without TLS."""

import shutil
import tempfile
from pathlib import Path

import pytest

from clusterconsensus.settings import MIB
from clusterconsensus.testing import TransportSuite
from clusterconsensus.transport.grpc import GrpcTransport
from clusterconsensus.transport.tls import Tls
from tests.testing.helpers import SMALL
from tests.transport.certificates import names_of, write


@pytest.mark.slow
class TestGrpc(TransportSuite):
    max_waiting_bytes = 4 * MIB

    def make(self, address: str, member_id: str) -> GrpcTransport:
        return GrpcTransport(address, settings=SMALL)


@pytest.mark.slow
class TestGrpcWithTls(TestGrpc):
    authenticates = True

    def setup_method(self) -> None:
        self.directory = Path(tempfile.mkdtemp())
        self.tls = {name: write(self.directory / name, names_of(name)) for name in "abc"}

    def teardown_method(self) -> None:
        shutil.rmtree(self.directory)

    def make(self, address: str, member_id: str) -> GrpcTransport:
        tls: Tls = self.tls[member_id]
        return GrpcTransport(address, tls=tls, settings=SMALL)
