"""The expected reports of ``clusterconsensus status`` in each situation."""

import json
from dataclasses import dataclass
from typing import Any

from tests.system.rehearsal.commands import StepError


@dataclass(frozen=True)
class Report:
    """An expected result of ``status --json``."""

    exit_status: int
    working: str
    """The members that report their status. One must be the master, and the others followers."""
    findings: tuple[str, ...] = ()
    """The level and the beginning of each finding, in order. No other finding is allowed."""
    till_findings: tuple[str, ...] = ()
    """Further findings, which only the till has."""

    def check(self, cluster: str, exit_status: int, output: str) -> None:
        """Raise ``StepError`` if the command's result differs."""
        expected = [*self.findings, *(self.till_findings if cluster == "till" else ())]
        try:
            status = json.loads(output)
            found = [f"{each['level']}: {each['text']}" for each in status["findings"]]
        except ValueError, KeyError:
            raise StepError(f"status has exited with {exit_status} and printed {output}") from None
        if len(found) != len(expected) or not all(
            map(str.startswith, found, expected, strict=True)
        ):
            raise StepError(f"the findings are {found} instead of {expected}")
        if exit_status != self.exit_status:
            raise StepError(f"status has exited with {exit_status} instead of {self.exit_status}")
        roles = {name: each["role"] for name, each in status["members"].items() if "role" in each}
        wanted = [*["follower"] * (len(self.working) - 1), "master"]
        if roles.keys() != set(self.working) or sorted(roles.values()) != wanted:
            raise StepError(f"the roles are {roles}")


def check_never_repaired(status: dict[str, Any]) -> None:
    """Raise ``StepError`` if a member's copy has differed since the member started."""
    if status["divergences"] or status["repairs"]:
        raise StepError(
            f"{status['member']['id']} of the {status['cluster']} has diverged "
            f"(divergences: {status['divergences']}, repairs: {status['repairs']})"
        )


def check_level(statuses: list[dict[str, Any]], level: int) -> None:
    """Raise ``StepError`` unless every member is at a feature level."""
    for status in statuses:
        if status["feature_level"] != level:
            raise StepError(
                f"{status['member']['id']} of the {status['cluster']} is at feature level "
                f"{status['feature_level']} instead of {level}"
            )


_NOT_ADDED = "error: {} is on the member list, but not in the cluster"

ONE_HOST = Report(0, "a")
TWO_HOSTS = Report(0, "ab", ("warning: the cluster has only 2 voters",))
HEALTHY = Report(0, "abc")
HELD_BACK = Report(
    0, "abc", till_findings=("warning: c holds the state at version 1: it declares version 1",)
)
HOST_DOWN = Report(
    1, "bc", ("error: a has not answered the master", "error: 2 of 3 voters are left")
)
ONE_RESTORED = Report(
    1, "a", (*map(_NOT_ADDED.format, "bc"), "error: the cluster has only 1 voter")
)
TWO_RESTORED = Report(1, "ab", (_NOT_ADDED.format("c"), "error: the cluster has only 2 voters"))
