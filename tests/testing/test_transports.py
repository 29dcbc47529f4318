"""The transport suite detects each deliberate fault with the intended check."""

import threading
from pathlib import Path

import msgspec
import pytest

from clusterconsensus import TcpTransport, Tls, Transport
from clusterconsensus.cli import main
from clusterconsensus.settings import MIB
from clusterconsensus.testing import TransportSuite, examine
from clusterconsensus.testing.harness import THREAD
from clusterconsensus.transport import frames, peer
from tests.support.patience import PATIENCE
from tests.sync.helpers import until
from tests.testing import wrong_transports as wrong
from tests.testing.helpers import SMALL


@pytest.mark.essential
class TestTcp(TransportSuite):
    max_waiting_bytes = 4 * MIB
    transport: type[TcpTransport] = TcpTransport
    settings = SMALL

    def make(self, address: str, member_id: str) -> Transport:
        return self.transport(address, settings=self.settings)


@pytest.mark.slow
class TestSecuredTcp(TestTcp):
    authenticates = True
    certificates: str

    @pytest.fixture(autouse=True)
    def authority(self, tmp_path: Path) -> None:
        self.certificates = str(tmp_path)
        assert main(["certs", "authority", self.certificates]) == 0

    def make(self, address: str, member_id: str) -> Transport:
        stem = f"{self.certificates}/member-{member_id}"
        if not Path(f"{stem}.key").exists():
            assert main(["certs", "member", self.certificates, member_id]) == 0
        authority = f"{self.certificates}/authority.pem"
        tls = Tls(certificate=f"{stem}.pem", key=f"{stem}.key", authority=authority)
        return TcpTransport(address, settings=self.settings, tls=tls)


class Hasty(TestTcp):
    """Short timeouts, for transports that are expected to fail."""

    news_seconds = 1.0
    patience_seconds = 2.0


class Signing(TransportSuite):
    authenticates = True

    def make(self, address: str, member_id: str) -> Transport:
        return wrong.Signing(address, member_id)


def found(suite: type[TransportSuite], check: str) -> str:
    """Return a check's failure text, or "" if it passes."""
    findings = examine(suite, only=check)
    assert all(finding.rule == check and finding.advice for finding in findings)
    return " ".join(finding.seen for finding in findings)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("transport", "check", "said"),
    [
        (wrong.Cutting, "test_messages_of_every_size_arrive_whole", "no sent message"),
        (wrong.Lending, "test_messages_of_every_size_arrive_whole", "as bytearray"),
        (wrong.Choking, "test_what_is_too_large_is_dropped", "has not arrived"),
        (wrong.Gossiping, "test_clusters_are_kept_apart", "was delivered to 'sho"),
        (wrong.Raising, "test_sending_never_raises_or_blocks", "send raised TransportError"),
        (wrong.Immediate, "test_sending_never_raises_or_blocks", "from within send"),
        (wrong.Hoarding, "test_what_waits_is_bounded", "for a peer that reads nothing"),
        (wrong.Mute, "test_only_the_end_of_a_process_is_news", "was not reported within 1 s"),
        (wrong.Exaggerating, "test_only_the_end_of_a_process_is_news", "id='c'"),
        (wrong.Impatient, "test_only_the_end_of_a_process_is_news", "no process had exited"),
        (wrong.Littering, "test_detaching_leaves_nothing", "tasks are left"),
        (wrong.Leaking, "test_detaching_leaves_nothing", "descriptors of detached"),
        (wrong.Lingering, "test_detaching_leaves_nothing", "after detach had returned"),
        (wrong.Indifferent, "test_what_cannot_be_attached_is_an_error", "attached twice"),
        (wrong.Narrow, "test_a_cluster_lives_on_it", "SettingsError"),
        (wrong.Credulous, "test_clusters_are_kept_apart", "with the sender 'a'"),
    ],
)
def test_suite_detects_faulty_transport(
    transport: type[TcpTransport], check: str, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Hasty, "transport", transport)
    assert said in found(Hasty, check)


def test_suite_detects_missing_checksums(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("crc32", "small_crc32"):
        monkeypatch.setattr(frames, name, lambda data, start=0: 0)
    assert "no sent message" in found(Hasty, "test_damaged_bytes_are_never_believed")


def test_suite_detects_unbounded_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    endless = msgspec.structs.replace(SMALL, peer_queue_bytes=1024 * MIB)
    monkeypatch.setattr(Hasty, "settings", endless)
    assert "are kept for a peer that is gone" in found(Hasty, "test_what_waits_is_bounded")


@pytest.mark.slow
def test_suite_detects_transport_that_does_not_reconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer, "BACKOFF_SECONDS", 3_600.0)
    monkeypatch.setattr(peer, "MAX_BACKOFF_SECONDS", 3_600.0)
    assert "has not arrived" in found(Hasty, "test_a_member_that_comes_back_is_reached")


@pytest.mark.slow
def test_suite_detects_blocked_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    def patience_seconds(_: object) -> float:
        """Let the watchdog's short period begin only when the transport has blocked."""
        if threading.current_thread().name == THREAD:
            return PATIENCE
        until(lambda: wrong.Blocking.may_go_on._cond._waiters)
        return 0.01

    monkeypatch.setattr(wrong.Blocking, "may_go_on", threading.Event())
    monkeypatch.setattr(Hasty, "transport", wrong.Blocking)
    monkeypatch.setattr(Hasty, "patience_seconds", property(patience_seconds))
    try:
        said = found(Hasty, "test_sending_never_raises_or_blocks")
    finally:
        wrong.Blocking.may_go_on.set()
        for thread in threading.enumerate():
            if thread.name == THREAD:
                thread.join(PATIENCE)
    assert "the event loop is blocked" in said
    assert "self.may_go_on.wait" in said


def test_authenticating_transport_passes_sender_checks() -> None:
    assert not found(Signing, "test_nobody_speaks_for_another")
    assert not found(Signing, "test_clusters_are_kept_apart")


def test_suite_detects_forged_sender(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Hasty, "transport", wrong.Credulous)
    monkeypatch.setattr(Hasty, "authenticates", True)
    said = found(Hasty, "test_nobody_speaks_for_another")
    assert "a message from 'c' was delivered with the sender 'a'" in said


def test_unknown_check_name_raises_value_error() -> None:
    with pytest.raises(ValueError, match="no check 'test_it'; it has test_messages"):
        examine(TestTcp, only="test_it")
