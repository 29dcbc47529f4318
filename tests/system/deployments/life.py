"""The steps that every platform goes through, and their checks."""

import json
import time

from tests.system.deployments import shipped
from tests.system.deployments.commands import retry, wait
from tests.system.deployments.load import Load, post


class Procedure:
    """The blocks of one incident of the runbook, which must all be run in their order."""

    def __init__(self, platform, incident, **names):
        self._platform = platform
        self._blocks = [shipped.with_names(each, **names) for each in shipped.incident(incident)]
        self._names = {}

    def step(self, place, *members, repeat=False):
        """Run the next block, which must name ``place``. Its variables stay set in these shells."""
        script = self._blocks.pop(0)
        assert script.startswith(f"# {place}\n"), f"expected a block for {place}:\n{script}"
        for member in members:

            def type_in(member=member):
                self._platform.shell(member, self._names.get(member, "") + script)

            retry(type_in, f"the block works on {member}") if repeat else type_in()
            names = "".join(shipped.NAMES.findall(script))
            self._names[member] = self._names.get(member, "") + names

    def done(self, place, *members):
        self.step(place, *members, repeat=True)
        assert not self._blocks, f"blocks were not run: {self._blocks}"


class Life:
    """Takes a platform through its routines and incidents under load."""

    def __init__(self, platform):
        self.platform = platform
        self.a, self.b, self.c = platform.members
        self.load = None
        self._first_after_backup = None

    def run(self, beginning=None, *, is_short=False):
        """Start, and take the steps from the one named ``beginning``; in a short run, only one."""
        steps = [
            (self.rolling_deploy, True),
            (self.repeated_kills, False),
            (self.restart_of_all_members, False),
            (self.host_is_down, False),
            (self.disk_is_lost, False),
            (self.disk_is_full, False),
            (self.certificates_expire, False),
            (self.majority_is_lost, False),
            (self.backup, True),
            (self.restore, False),
            *((step, True) for step in self.platform.further_steps(self)),
        ]
        names = [step.__name__ for step, _ in steps]
        assert beginning in (None, *names), f"--from must be one of {', '.join(names)}"
        first = names.index(beginning) if beginning else 0
        steps = steps[first : first + 1] if is_short else steps[first:]
        for step, is_planned in [(self.first_start, True), *steps]:
            began, name = time.monotonic(), step.__name__.replace("_", " ")
            try:
                failed = self._run_step(step, is_planned)
            except AssertionError as error:
                raise AssertionError(f"{name}: {error}") from error
            print(
                f"{self.platform.name}: {name}: passed in {time.monotonic() - began:.0f} s; "
                f"{failed} calls failed, {self.load.sent} orders so far",
                flush=True,
            )

    def _run_step(self, step, is_planned):
        """Run a step, wait until all is well again, and return the number of failed calls."""
        if self.load:
            self.load.start()
            self.load.wait_for_orders()
        step()
        self.load.start()
        self.wait_until_healthy()
        self.load.wait_for_orders()
        self.load.stop()
        ledger = self.load.ledger
        if self.platform.has_jobs:
            wait(self.load.is_idle, "all jobs are done")
        if is_planned and (running := ledger.running()):
            wait(lambda: not running & ledger.running(), f"{sorted(running)} finish", 30)
        failed = len(ledger.errors)
        faults = ledger.check(self.load.counts(), is_planned=is_planned)
        assert not faults, "; ".join(faults)
        return failed

    def wait_until_healthy(self):
        """Wait until ``status`` finds no problem, and all members vote."""

        def is_healthy():
            status = json.loads(self.platform.shell(self.a, "clusterconsensus status --json"))
            roles = sorted(each.get("role", "") for each in status["members"].values())
            return roles == ["follower"] * (len(self.platform.members) - 1) + ["master"]

        wait(is_healthy, "the cluster is healthy")

    def start_long_job(self, server, seconds):
        """Return once a job's child process runs beside this web server."""
        self.load.ledger.expect_again(f"video-{server}")
        post(self.load.addresses[server], f"/videos/{seconds}")
        wait(lambda: f"video-{server}" in self.load.ledger.running(), "the long job runs")

    def first_start(self):
        self.load = Load(self.platform.servers, has_jobs=self.platform.has_jobs)
        self.platform.start()
        self.wait_until_healthy()

    def rolling_deploy(self):
        self.platform.deploy(self)

    def repeated_kills(self):
        self.platform.kill_repeatedly(self.c)

    def restart_of_all_members(self):
        self.platform.restart_all()

    def host_is_down(self):
        self.platform.switch_off(self.c)
        steps = self._replacement()
        self.platform.switch_on(self.c)
        steps.step("the failed host", self.c)
        steps.step("the new host")
        steps.step("a healthy host")
        steps.done("a healthy host", self.a)

    def disk_is_lost(self):
        self.platform.lose(self.b)
        steps = self._replacement(self.b)
        steps.step("the failed host")
        self.platform.switch_on(self.b)
        steps.step("the new host", self.b)
        self.platform.check_while_a_member_is_empty(self.b)
        steps.step("a healthy host", self.a)
        steps.done("a healthy host", self.a)

    def _replacement(self, member=None):
        member = member or self.c
        address = self.platform.address(member)
        steps = Procedure(self.platform, "host-down", DOWN=member, DOWN_ADDRESS=address)
        steps.step("a healthy host", self.a, repeat=True)
        return steps

    def disk_is_full(self):
        steps = Procedure(self.platform, "disk-full")
        self.platform.resize_small_disk(is_full=True)

        def is_reported():
            post(next(iter(self.load.addresses.values())), "/fill")
            return "full" in self.platform.shell(self.a, "clusterconsensus status || true")

        wait(is_reported, "status reports the full disk")
        steps.step("a healthy host", self.a)
        steps.step("the full host", self.c)
        self.platform.resize_small_disk(is_full=False)
        steps.done("a healthy host", self.a)

    def certificates_expire(self):
        steps = Procedure(self.platform, "expired")
        members = self.platform.members
        self.platform.expire_certificates()
        script = "clusterconsensus status || true"
        for member in members:
            wait(lambda each=member: "expired" in self.platform.shell(each, script), "they expire")
        steps.step("every host", *members)
        # The first step also exits with 1 if the command cannot run at all.
        script = 'clusterconsensus certs show "$CLUSTERCONSENSUS_CERTIFICATE" 2>&1 || true'
        assert "EXPIRED" in (shown := self.platform.shell(self.a, script)), shown
        self.platform.renew_certificates(steps)
        # No client's certificate has expired here; test_files.py runs these blocks.
        steps.step("the CA's host")
        steps.step("every client's host")
        steps.done("every host", *members)

    def majority_is_lost(self):
        """The survivor takes part in a write after the first loss, so no write may be lost."""
        steps = Procedure(self.platform, "majority-lost", OTHERS=self._others())
        self.platform.lose(self.c)
        self.load.wait_for_orders(next(iter(self.load.addresses)))
        self.platform.lose(self.b)
        steps.step("every survivor", self.a)
        steps.step("every survivor", self.a)
        steps.step("the chosen host", self.a)
        for member in (self.b, self.c):
            self.platform.switch_on(member)
        self._add_the_other_hosts(steps)

    def backup(self):
        self.load.stop()
        self._first_after_backup = self.load.sent
        self.load.start()
        self.platform.back_up()

    def restore(self):
        steps = Procedure(self.platform, "restore", OTHERS=self._others())
        assert self._first_after_backup is not None, "the step backup must come first"
        self.platform.make_mistake()
        steps.step("the chosen host", self.a)
        steps.step("every host", *self.platform.members)
        self.load.stop()
        self.load.ledger.forget(self._first_after_backup, self.load.sent)
        steps.step("the chosen host", self.a)
        self.load.start(next(iter(self.load.addresses)))
        self._add_the_other_hosts(steps)
        self.platform.check_mistake_is_gone()

    def _others(self):
        return " ".join(f"{each}={self.platform.address(each)}" for each in (self.b, self.c))

    def _add_the_other_hosts(self, steps):
        steps.step("the other hosts", self.b, self.c)
        steps.step("the chosen host", self.a)
        steps.done("the chosen host", self.a)
        # Each client reports the new cluster with one error, which belongs to this incident.
        for name in self.load.addresses:
            self.load.wait_for_workers(name)
