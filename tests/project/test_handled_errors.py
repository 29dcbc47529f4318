"""Handlers of several errors treat each of them alike."""

import asyncio
import errno
import logging
import os
from unittest.mock import AsyncMock, MagicMock

import pytest

from clusterconsensus import calls
from clusterconsensus.cli import catch_up
from clusterconsensus.consensus.types import Role
from clusterconsensus.errors import (
    DiskFullError,
    MembershipPendingError,
    NoMasterError,
    OutcomeUnknownError,
    SnapshotError,
    StoragePoisonedError,
)
from clusterconsensus.runtime.membership.leadership import Leadership
from clusterconsensus.runtime.snapshots.transfers import SnapshotTransfers
from clusterconsensus.runtime.versions.replay import records
from clusterconsensus.settings import Settings
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.locks import directory_holder
from clusterconsensus.store import KeyNotFoundError, LeaseLostError, LeaseNotFoundError
from clusterconsensus.store.recipes.lease_guard import obtain
from clusterconsensus.store.shared.process import messages
from clusterconsensus.util.checksum import crc32
from tests.store import virtual
from tests.support.error_table import example
from tests.support.faults import os_error
from tests.support.virtual_time import now, run


@pytest.mark.parametrize("error", [LeaseLostError, LeaseNotFoundError, KeyNotFoundError])
def test_wait_starts_over_with_another_lease_after_each_sign_of_its_loss(error):
    async def main(cluster):
        async def attempt(lease):
            await lease.grant(None)
            ids.append(lease.id)
            if len(ids) == 1:
                raise example(error)
            return lease

        ids = []
        lease = await obtain(cluster.process(), 10, attempt)
        await asyncio.sleep(1)
        assert (len(set(ids)), list(cluster.state.leases)) == (2, ids[1:])
        await lease.end(1)

    virtual.run(main)


@pytest.mark.parametrize("error", [MembershipPendingError, OutcomeUnknownError])
def test_change_with_progress_is_repeated_after_each_kind_of_timeout(monkeypatch, error):
    async def call(_):
        watch.has_advanced = True
        if client.call.call_count == 1:
            raise example(error)

    watch, client = MagicMock(run=AsyncMock()), MagicMock(call=AsyncMock(side_effect=call))
    monkeypatch.setattr(catch_up, "CatchUpWatch", lambda *_: watch)
    promote = calls.Promote(id="b")
    run(catch_up.call_with_progress(None, client, promote, is_patient=True, quiet=True))
    assert client.call.call_count == 2


@pytest.mark.parametrize("error", [NoMasterError("refused"), TimeoutError()])
def test_failed_handover_does_not_fail_the_close(error):
    async def main():
        host = MagicMock(clock=now, **{"parts.settings": Settings()})
        host.parts.replica.local.role, host.parts.replica.local.log.voters = Role.MASTER, "ab"
        host.parts.replica.master.responded_within.return_value = True
        await Leadership(host, MagicMock(change=AsyncMock(side_effect=error))).hand_over()
        [(level, text, why)] = [each.args for each in host.parts.logger.log.call_args_list]
        assert (level, why) == (logging.WARNING, str(error) or "timed out after 1.0 s")
        assert "without handing over" in text

    run(main())


@pytest.mark.parametrize(
    ("error", "is_fatal"),
    [(SnapshotError, False), (DiskFullError, False), (StoragePoisonedError, True)],
)
def test_failure_to_store_a_chunk_is_reported_once_or_stops_the_member(error, is_fatal):
    async def main():
        host, listener = MagicMock(), MagicMock()
        host.parts.snapshot_worker.call.side_effect = lambda keep, done: done(None, example(error))
        transfers = SnapshotTransfers(host, MagicMock(), listener)
        for _ in range(2):
            transfers.keep_chunk(MagicMock())
        assert (host.fail.called, listener.on_trouble.call_count) == (is_fatal, not is_fatal)

    run(main())


@pytest.mark.parametrize("line", [b"{", b"\xff", b"[" * 100_000, b'{"pid": "x"}'], ids=len)
def test_invalid_line_from_a_worker_is_no_message(line):
    assert messages.decode(line, messages.Hello) is None


@pytest.mark.parametrize(
    "body",
    [
        None,
        b"",
        b"\xc1",
        b"\x01",
        b"\x82\xa3seq\x01\xa6reason\xa1\xff",
        b"\x81\xa1x" + b"\x91" * 10**5,
    ],
    ids=["missing", "short", "invalid", "wrong type", "invalid text", "deep"],
)
def test_unreadable_record_of_a_replay_counts_as_missing(tmp_path, body):
    if body is not None:
        header = len(body).to_bytes(4, "little") + crc32(body).to_bytes(4, "little")
        (tmp_path / "record").write_bytes(body and header + body)
    assert records.read(RealFiles(), str(tmp_path / "record"), records.Quarantine) is None


@pytest.mark.parametrize("number", [errno.ENOENT, errno.EACCES])
def test_directory_that_cannot_be_opened_has_no_known_holder(monkeypatch, tmp_path, number):
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", MagicMock(side_effect=os_error(number)))
        assert directory_holder(str(tmp_path)) == ""
