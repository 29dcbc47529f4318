"""Sets up the runtime's components for the targeted checks."""

from collections.abc import Callable
from functools import partial
from typing import Any, cast

from clusterconsensus.codec import MsgpackCodec
from clusterconsensus.consensus.types import Incarnation, Member
from clusterconsensus.runtime.environment import Environment
from clusterconsensus.runtime.requests.flow_control import SendWindow
from clusterconsensus.runtime.requests.submits import SubmitQueue
from clusterconsensus.runtime.startup import OpenedMember, Startup
from clusterconsensus.settings import Settings
from clusterconsensus.simulation.world.disk import Disk
from clusterconsensus.simulation.world.worker import Job
from clusterconsensus.state import State
from clusterconsensus.transport.base import Transport
from clusterconsensus.verification.journals.model import DIRECTORY, SEGMENT_BYTES
from clusterconsensus.verification.mutants.fake_host import FakeHost


class FakeWorker:
    """A worker that runs each job at once, or defers it until ``run_jobs`` while it is held."""

    def __init__(self, *, is_held: bool = False) -> None:
        self.is_held = is_held
        self._jobs: list[Job] = []

    def call(
        self, function: Callable[[], Any], done: Callable[[Any, Exception | None], None]
    ) -> None:
        self._jobs.append((function, done))
        if not self.is_held:
            self.run_jobs()

    def run_jobs(self) -> None:
        """Run all deferred jobs before any of their callbacks."""
        while self._jobs:
            jobs, self._jobs = self._jobs, []
            ended: list[Callable[[], None]] = []
            for function, done in jobs:
                try:
                    ended.append(partial(done, function(), None))
                except Exception as error:
                    ended.append(partial(done, None, error))
            for callback in ended:
                callback()

    async def aclose(self) -> None:
        self.run_jobs()


async def open_on(
    disk: Disk, member_id: str, state: State, worker: FakeWorker, transport: object = None
) -> OpenedMember:
    """Open a member's directory. The transport needs only ``send``, once the member takes part."""
    return await Startup(
        cluster="shop",
        member=Member(member_id, f"{member_id}:1"),
        state=state,
        codec=MsgpackCodec(),
        directory=DIRECTORY,
        settings=Settings(segment_bytes=SEGMENT_BYTES),
        environment=Environment(files=disk, make_worker=lambda name: worker),
        transport=cast(Transport, transport),
    ).run()


def submits_to(
    master: Incarnation, settings: Settings | None = None
) -> tuple[FakeHost, SubmitQueue]:
    """Return a host that follows a master, and its queue of submits."""
    host = FakeHost(settings)
    submits = SubmitQueue(host, SendWindow(host))
    host.follow(master)
    submits.on_leader()
    return host, submits


def open_session(submits: SubmitQueue, session: int) -> None:
    """Let the queue request a session, grant it, and let the queue send its changes."""
    submits.flush()
    submits.on_session(submits.nonce, session)
    submits.flush()
