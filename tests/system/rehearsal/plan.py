"""The sizes and limits of a rehearsal."""

from dataclasses import dataclass

PLANNED_SECONDS = 1.0
"""The longest request during a planned step on three hosts."""

NEW_PACKAGES_SECONDS = 3.0
"""The same while hosts have different packages. A master then holds writes until it has compared
its whole state with its successor's, which could otherwise take over with a wrong value."""

FAILURE_SECONDS = 3.0
"""The longest request when a host fails, or a master is killed."""

AFTERMATH_SECONDS = 15.0
"""How long it takes until a dead host's lock and jobs, whose TTL is 10 s, are free again."""

DELAY_SECONDS = 0.001
"""The delay of each host's link, in each direction. A round trip has four."""

PATIENCE_SECONDS = 120.0
"""How long the operator waits for anything."""


@dataclass(frozen=True)
class Plan:
    """The defaults are those of the full form."""

    keys: int = 200_000
    records: int = 50_000
    """The products in the ``Machine``."""
    requests_per_second: int = 50
    churn_per_second: int = 500
    """Further expiring keys in the long run, so that it spans several compactions of the log."""
    visitors_per_second: int = 3
    """Clients in the long run that connect over TLS, write, read and leave."""
    light_clients: int = 300
    """Clients that call the store's members over TLS while the hosts reboot."""
    light_gap_seconds: float = 10.0
    """The mean pause between two calls of a light client."""
    light_timeout_seconds: float = 10.0
    """The timeout of those calls. The full form has the library's default."""
    tick_seconds: int = 1
    steady_seconds: float = 5.0
    """How long the load continues after the actions of each step."""
    lock_seconds: float = PLANNED_SECONDS
    """How long a request waits for the lock before it fails."""
    silence_seconds: int = 1
    """The load balancer gives up a connection after twice this silence, and an attempt to
    connect after half of it."""
    has_time_limits: bool = True


SHORT = Plan(
    keys=2000,
    records=10_000,  # too many for the members to compare at once
    requests_per_second=20,
    light_timeout_seconds=30.0,
    tick_seconds=5,
    steady_seconds=1.0,
    lock_seconds=30.0,
    silence_seconds=4,
    has_time_limits=False,
)
