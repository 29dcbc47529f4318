"""``python -m tests.system.rehearsal``. The exit status is 1 if a step has exceeded its limits."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from tests.harness.waiting import WaitError
from tests.support.namespaces import has_namespaces
from tests.system.network_faults.hosts import NEEDED, NEEDED_FOR_DELAYS, missing
from tests.system.rehearsal.commands import StepError
from tests.system.rehearsal.life import Life
from tests.system.rehearsal.plan import SHORT, Plan

IS_CONTAINED = "REHEARSAL_IS_CONTAINED"
CONTAINER = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c")
"""A PID namespace, so that no process survives however the rehearsal ends. The shell reaps the
orphans."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.system.rehearsal", description=__doc__)
    parser.add_argument("--short", action="store_true", help="few keys, low load, no time limits")
    parser.add_argument(
        "--minutes",
        type=int,
        default=0,
        help="then continue the load this long, and check that resources level off (use 30)",
    )
    parser.add_argument("--keep", action="store_true", help="keep the logs even after a success")
    options = parser.parse_args()
    if options.minutes < 0:
        parser.error("--minutes must not be negative")
    if IS_CONTAINED not in os.environ:
        reason = missing(*NEEDED, *NEEDED_FOR_DELAYS)
        if reason or not has_namespaces():
            print(f"The rehearsal is skipped: {reason or 'no PID namespaces'}", file=sys.stderr)
            return 0 if options.short and not os.environ.get("CI") else 1
        command = [*CONTAINER, '"$@"; exit $?', "sh", *sys.orig_argv]
        os.execvpe(command[0], command, os.environ | {IS_CONTAINED: "1"})
    signal.signal(signal.SIGINT, signal.default_int_handler)  # unshare ignores it
    return rehearse(SHORT if options.short else Plan(), options.minutes, keep=options.keep)


def rehearse(plan: Plan, minutes: int, *, keep: bool) -> int:
    base, began = Path(tempfile.mkdtemp(prefix="rehearsal-")), time.monotonic()
    data = f"{plan.keys:,} keys and {plan.records:,} records"
    print(f"Installing in {base}, and storing {data} ...\n", file=sys.stderr)
    violations: list[str] = []
    with ExitStack() as stack:
        try:
            life = Life(plan, base, stack)
            violations = life.violations
            life.run()
            if minutes:
                life.endure(minutes)
        except (StepError, WaitError) as error:
            violations.append(str(error))
    for violation in violations:
        print(f"FAILED {violation}", file=sys.stderr)
    verdict = "failed" if violations else "passed"
    print(f"\nThe rehearsal has {verdict} after {time.monotonic() - began:.0f} s.", file=sys.stderr)
    if violations or keep:
        print(f"The logs are in {base}.", file=sys.stderr)
    else:
        shutil.rmtree(base)
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
