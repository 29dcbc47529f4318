"""A ``DiskState`` with the blocking interface, clients, versions, repairs and the offline tools."""

import pytest

from clusterconsensus import Member, ReplayError, sync
from clusterconsensus.admin import Admin
from clusterconsensus.client import Client
from clusterconsensus.storage import backup, disaster_recovery
from clusterconsensus.storage.files import RealFiles
from clusterconsensus.storage.inspect import WHOLE, inspect
from tests.harness.ports import Ports
from tests.participant.helpers import STEADY, run
from tests.runtime.disk_state.helpers import (
    AMOUNTS,
    driver_of,
    has_resumed,
    rebuilds,
    running,
    stopped,
)
from tests.runtime.disk_state.states import Ledger
from tests.support.patience import until


def test_blocking_participant_resumes(tmp_path):
    ports = Ports()
    member = Member("a", ports.take())
    try:
        for restart in range(2):
            with sync.Participant(
                cluster="shop", member=member, state=Ledger(), directory=tmp_path, settings=STEADY
            ) as participant:
                if restart:
                    assert has_resumed(participant)
                else:
                    participant.init_master()
                assert participant.submit(5) == 5 + 5 * restart
    finally:
        ports.close()


@pytest.mark.slow
def test_external_client_keeps_its_session_through_a_restart(tmp_path):
    async def main():
        async with running(tmp_path) as members:
            address = members.ports.take()
            async with Client([address], "shop") as client:
                async with Admin(members["a"], address=address):
                    assert await client.submit(4) == sum(AMOUNTS) + 4
                sessions = len(driver_of(members["a"]).parts.applier.sessions)
                await members.stop("a")
                member = await members.start("a", state=Ledger())
                assert has_resumed(member)
                async with Admin(member, address=address):
                    assert await client.submit(5) == sum(AMOUNTS) + 9
                    assert await client.read("all") == [*AMOUNTS, 4, 5]
                    assert len(driver_of(member).parts.applier.sessions) == sessions
                    await client.aclose()

    run(main())


class Second(Ledger):
    __state_version__ = 2

    def apply(self, change, context):
        return super().apply(change * context.version, context)


@pytest.mark.slow
def test_rolling_deploy_of_a_declared_version_resumes_every_member(tmp_path):
    async def main():
        async with running(tmp_path, "abc") as members:
            for name in "bca":
                await members[name].read(Ledger.amounts)
                await members.stop(name)
                assert has_resumed(await members.start(name, state=Second()))
            await until(lambda: driver_of(members["a"]).parts.applier.version == 2)
            await members["a"].submit(4)
            for member in members.running.values():
                assert await member.read(Ledger.amounts) == [*AMOUNTS, 8]
                assert member.status().divergences == 0

    run(main())


@pytest.mark.slow
def test_class_without_the_version_in_force_is_refused_and_loses_nothing(tmp_path):
    async def main():
        async with stopped(tmp_path) as members:
            member = await members.start("a", state=Second())
            await until(lambda: driver_of(member).parts.applier.version == 2)
            await member.submit(4)
            await members.stop("a")
            with pytest.raises(ReplayError, match="the data is of version 2"):
                await members.start("a", state=Ledger())
            member = await members.start("a", state=Second())
            assert member.state.amounts() == [*AMOUNTS, 8]

    run(main())


@pytest.mark.slow
def test_repaired_member_resumes(tmp_path):
    async def main():
        async with running(tmp_path, "abc") as members:
            await members["b"].read(Ledger.amounts)
            members["b"].state.db.execute("DELETE FROM amounts")
            await members["a"].submit(4)
            await until(lambda: members["b"].status().repairs)
            assert (tmp_path / "b" / "diverged.snap").exists()
            await members.stop("b")
            member = await members.start("b", state=Ledger())
            assert has_resumed(member)
            assert await member.read(Ledger.amounts) == [*AMOUNTS, 4]

    run(main())


def new_cluster(members):
    return {"cluster": "shop", "member": members.member("b"), "cluster_id": "c", "disk_id": "d"}


@pytest.mark.slow
def test_backup_and_inspection_cover_the_log_and_keep_the_bookmark(tmp_path, caplog):
    async def main():
        async with stopped(tmp_path) as members:
            files, file = RealFiles(), str(tmp_path / "backup")
            assert inspect(members.directory("a")).verdict == WHOLE
            backup.save(files, members.directory("a"), file)
            disaster_recovery.restore(files, file, members.directory("b"), **new_cluster(members))
            await rebuilds(members, caplog, "did not stop cleanly, or", "b")
            assert has_resumed(await members.start("a", state=Ledger()))

    run(main())


@pytest.mark.slow
def test_recover_leaves_no_bookmark_in_either_directory(tmp_path, caplog):
    async def main():
        async with stopped(tmp_path) as members:
            directories = members.directory("a"), members.directory("b")
            disaster_recovery.recover(RealFiles(), *directories, **new_cluster(members))
            await rebuilds(members, caplog, "did not stop cleanly, or", "b")
            (tmp_path / "a" / "identity.given-up").rename(tmp_path / "a" / "identity")
            await rebuilds(members, caplog, "did not stop cleanly, or")

    run(main())
