"""Takes the releases of a class through ``replay``, and through a deploy on simulated members."""

import asyncio
import contextlib
import io
import sys
from types import ModuleType

from clusterconsensus import ApplyError, Participant
from clusterconsensus.cli.main import main
from clusterconsensus.verification.deploys.deployment import Deployment

MODULE = "released_shop"


class Rollout(Deployment):
    """Three members. Each source must define the class ``Shop``.

    ``modules`` names the module of each release that has left ``shop``.
    """

    def __init__(self, path, monkeypatch, sources, modules=None):
        super().__init__(seed=1)
        self.path = path
        self.monkeypatch = monkeypatch
        self.sources = list(sources)
        self.modules = modules or {}
        self.harm = []
        for number, source in enumerate(self.sources):
            (path / str(number)).mkdir()
            (path / str(number) / f"{self.modules.get(number, 'shop')}.py").write_text(source)
        for name, unstarted in self.processes.items():
            self.processes[name] = unstarted.successor(self.imported(0))

    def imported(self, release):
        """Return a release's class, which like that of a new process shares nothing."""
        module = ModuleType(self.modules.get(release, MODULE))
        self.monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(self.sources[release], vars(module))
        return module.Shop

    async def check(self):
        """Leave the checks to the test."""

    async def call(self, calls, name="a"):
        for method, *arguments in calls:
            change = [method, arguments, {}]
            result = await self.processes[name].run(
                lambda member, change=change: member.submit(change, timeout=5)
            )
            if isinstance(result, ApplyError) and "another version" in str(result):
                self.harm.append(str(result))
            await asyncio.sleep(0.5)  # members compare their excerpts meanwhile

    async def snapshot(self):
        for process in self.processes.values():
            if isinstance(error := await process.run(Participant.snapshot), Exception):
                self.harm.append(str(error))

    async def roll_out(self, release, traffic):
        """Deploy a release under traffic, and return what has gone wrong in the cluster so far."""
        for name in self.processes:
            await self.stop(name)
            if error := await self.start(name, self.imported(release)):
                return [str(error)]
            await asyncio.sleep(3)
            await self.call(traffic(f"{release}{name}"), "c")
            if self.divergences:
                return self.warnings
        await asyncio.sleep(5)
        assert self.status("a").state_version == self.imported(release).__state_version__
        await self.call(traffic(str(release)))
        await self.snapshot()
        return self.warnings if self.divergences else self.harm

    async def keep_data(self, release, origin):
        """Copy the first member's directory before the deploy of a release."""
        if origin == "stopped":
            await self.stop("a")
        source = self.path / f"data{release}"
        disk = self.processes["a"]._disk
        for name in disk.paths():
            file = source / name.removeprefix("/data/")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(disk.read(name))
        if origin == "stopped":
            await self.start("a", self.imported(release - 1))
            await asyncio.sleep(3)

    def replay(self, release, origin, *options):
        """Try a release on the kept data, and return the exit status and the output.

        ``origin`` is "running" or "stopped" for the member's directory, or "backup".
        """
        source = self.path / f"data{release}"
        output = io.StringIO()
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            if origin == "backup":
                assert main(["snapshot", "save", str(source), f"{source}.backup"]) == 0
                source = f"{source}.backup"
            code = [f"--previous={self.path}/{release - 1}", f"--current={self.path}/{release}"]
            status = main(["replay", str(source), "--state", "shop:Shop", *code, *options])
        return status, output.getvalue()
