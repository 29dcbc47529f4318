"""``python -m tests.system.network_faults.soak``: recipes and watches under real faults.

Three ``serve`` members and three ``StoreClient`` processes each run in a network namespace of their
own, which needs Linux and root. Each step partitions, freezes or kills some of them. Clients that
can still reach a majority must make progress with every recipe during the fault, and all clients
must do so after it. At the end, ``store_history`` checks everything that the clients observed.

``--seed`` repeats the choice of faults. A failed run keeps its logs and records.
"""

import argparse
import json
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.harness.commands import run_process
from tests.harness.processes import ENDING_WITH_PARENT, Process
from tests.harness.waiting import until
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.children import with_source
from tests.system.cluster_lifecycle.soak import Deck
from tests.system.network_faults.hosts import NEEDED, PORT, Hosts, missing
from tests.system.network_faults.store_history import TTL_SECONDS, Outage, Record, check

MEMBERS, CLIENTS = "abc", "xyz"
CLIENT_PORT = PORT + 1
PROGRESS = ("held", "added", "put", "done", "watched")
"""The kinds of record that every client must keep producing."""
LIMIT_SECONDS = PATIENCE + 2 * TTL_SECONDS
"""How long progress may take. A dead holder blocks the lock until its lease expires."""

FAULTS = (
    *(
        (action, target)
        for action in ("isolate", "freeze", "kill")
        for target in ("member", "majority", "client")
    ),
    ("cut from peers", "member"),
    ("cut from clients", "member"),
    ("drop outbound", "member"),
    ("drop outbound", "client"),
)


class Soak:
    """One run. The exit stack kills all processes and closes all files."""

    def __init__(self, base: Path, seed: int, stack: ExitStack) -> None:
        self.base = base
        self.rng = random.Random(seed)
        self.stack = stack
        self.hosts = stack.enter_context(Hosts(MEMBERS + CLIENTS))
        self.processes: dict[str, Process] = {}
        self.starts = 0
        self.outputs = {}
        self.records: list[Record] = []
        self.latest: dict[tuple[str, str], float] = {}
        self.outages: list[Outage] = []

    def start(self, host: str) -> None:
        self.starts += 1
        hosts, name = self.hosts, f"{host}{self.starts}"
        if host in MEMBERS:
            members = ",".join(f"{each}={hosts.address(each)}" for each in MEMBERS)
            command = [
                *("clusterconsensus", "serve", "--name", host, "--members", members),
                *("--directory", str(self.base / host), "--plain-text"),
                *("--client", hosts.address(host, CLIENT_PORT)),
                *("--set", "snapshot_entries=500", "--set", "keep_log_entries=50"),
            ]
        else:
            addresses = [hosts.address(each, CLIENT_PORT) for each in self.rng.sample(MEMBERS, 3)]
            command = ["tests.system.network_faults.store_worker", name, *addresses]
        path = self.base / f"{name}.out"
        command = [*hosts.inside(host), *ENDING_WITH_PARENT, sys.executable, "-m", *command]
        with path.open("wb") as output:
            process = Process(command, self.base / f"{host}.log", env=with_source(), stdout=output)
        self.processes[host] = self.stack.enter_context(process)
        if host in CLIENTS:
            self.outputs[self.stack.enter_context(path.open("rb"))] = b""

    def collect(self) -> None:
        """Read the new records of all clients."""
        for file, unread in self.outputs.items():
            *lines, self.outputs[file] = (unread + file.read()).split(b"\n")
            for line in lines:
                record = Record(*json.loads(line))
                self.records.append(record)
                self.latest[record.process[0], record.kind] = record.at

    def expect_progress(self, clients) -> None:
        since = time.monotonic()
        wanted = [(client, kind) for client in clients for kind in PROGRESS]
        while stuck := [each for each in wanted if self.latest.get(each, 0) < since]:
            assert time.monotonic() < since + LIMIT_SECONDS, f"no progress: {stuck}"
            for host, process in self.processes.items():
                assert process.poll() is None, f"{host} exited with {process.returncode}"
            time.sleep(0.1)
            self.collect()

    def inject(self, action: str, host: str) -> None:
        if action == "freeze":
            self.processes[host].send_signal(signal.SIGSTOP)
        elif action == "kill":
            self.processes.pop(host).end()
        else:
            others = {"cut from peers": MEMBERS, "cut from clients": CLIENTS}
            cut = self.hosts.cut_one_way if action == "drop outbound" else self.hosts.cut
            for other in others.get(action, MEMBERS + CLIENTS).replace(host, ""):
                cut(host, other)

    def heal(self) -> None:
        self.hosts.heal()
        for host in MEMBERS + CLIENTS:
            if host in self.processes:
                self.processes[host].send_signal(signal.SIGCONT)
            else:
                self.start(host)

    def step(self, action: str, target: str) -> None:
        candidates = CLIENTS if target == "client" else MEMBERS
        victims = self.rng.sample(candidates, 2 if target == "majority" else 1)
        affected = {"member": "", "majority": CLIENTS, "client": victims[0]}[target]
        seconds = TTL_SECONDS * self.rng.choice((0.1, 0.25, 1.2))
        began = time.monotonic()
        print(f"{began:.1f}  {action} {' '.join(victims)} for {seconds:g} s", flush=True)
        for host in victims:
            self.inject(action, host)
        time.sleep(seconds)
        # Waiting for the affected client's lease to expire would make every short fault long.
        if target == "member" or seconds > TTL_SECONDS:
            self.expect_progress(client for client in CLIENTS if client not in affected)
        self.heal()
        healed = time.monotonic()
        self.expect_progress(CLIENTS)
        if target == "majority":  # the outage includes the restart and the election
            healed = min(r.at for r in self.records if r.kind == "added" and r.at > healed)
        self.outages.append(Outage(affected, began, healed))
        if target != "client":
            for host in victims:
                self.wait_until_ready(host)

    def wait_until_ready(self, member: str) -> None:
        """Wait until a member serves again, so that the next fault leaves a majority."""
        url = f"http://{self.hosts.address(member, CLIENT_PORT)}/readyz"
        fetch = f"import urllib.request as u; u.build_opener(u.ProxyHandler({{}})).open({url!r})"
        command = [*self.hosts.inside(member), sys.executable, "-c", fetch]
        attempt = partial(run_process, command, capture_output=True, timeout=LIMIT_SECONDS)
        what = f"{member} is ready"
        until(lambda: not attempt().returncode, what, seconds=LIMIT_SECONDS, pause=0.2)

    def run(self, seconds: float) -> None:
        for host in MEMBERS:
            self.start(host)
        for host in MEMBERS:
            self.wait_until_ready(host)
        for host in CLIENTS:
            self.start(host)
        self.expect_progress(CLIENTS)
        faults, ends = Deck(self.rng, FAULTS), time.monotonic() + seconds
        while time.monotonic() < ends:
            self.step(*faults.draw())
        for host in CLIENTS:
            self.processes[host].terminate()
        for host in CLIENTS:
            assert self.processes[host].wait(LIMIT_SECONDS) == 0, f"{host} failed"
        self.collect()
        check(self.records, self.outages)
        for log in self.base.glob("*.log"):
            assert "Traceback" not in log.read_text(), f"{log} has a traceback"


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.network_faults.soak", description=__doc__
    )
    parser.add_argument("--minutes", type=float, default=20.0)
    parser.add_argument("--seed", type=int, default=random.randrange(1, 1_000_000))
    arguments = parser.parse_args()
    if reason := missing(*NEEDED):
        sys.exit(reason)
    base = Path(tempfile.mkdtemp(prefix="store-soak-"))
    print(f"seed {arguments.seed}, {arguments.minutes:g} minutes, logs in {base}", flush=True)
    with ExitStack() as stack:
        soak = Soak(base, arguments.seed, stack)
        soak.run(60 * arguments.minutes)
    shutil.rmtree(base)
    for kind, count in sorted(Counter(record.kind for record in soak.records).items()):
        print(f"{count:8,}  {kind}")
    print(f"no violation in {len(soak.outages)} faults")


if __name__ == "__main__":
    main()
