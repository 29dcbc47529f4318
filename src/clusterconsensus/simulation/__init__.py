"""A deterministic simulator that runs complete clusters on virtual time and injects faults.

It runs the real ``Participant``, with its runtime, journal and wire format. Only the event loop,
network, disk, clock and random generator are simulated. A seed produces the same run on every host,
and one hash, the *trace*, summarizes that run.

``check_state`` tests a state machine in isolation, and ``run(draw(seed), workload=...)`` tests it
in a cluster under faults. ``clusterconsensus simulate`` does both. Use ``Cluster`` to script your
own failure scenarios.

Reading order:

``world`` (virtual time, network, disks), ``checkers`` (invariants), ``machine`` and ``cluster``
(participants in that world), ``workloads``, ``clients`` and ``recipes`` (load), ``faults`` (fault
injection), ``runner`` (running and shrinking seeds), ``report`` (trace, recording and HTML report).

``state_checks`` tests users' state machines without a cluster. Tools that only test the library
itself are in ``verification``.
"""

from clusterconsensus.simulation.checkers.history import History, Operation
from clusterconsensus.simulation.checkers.invariants import BrokenError
from clusterconsensus.simulation.cluster import Cluster, LivenessError
from clusterconsensus.simulation.faults.plan import FAULTS, Action, Fault, Plan, draw
from clusterconsensus.simulation.machine import GoneError, Machine
from clusterconsensus.simulation.report.recording import Recorder, Recording
from clusterconsensus.simulation.report.report import render
from clusterconsensus.simulation.runner.seeds import Result, Violation, run
from clusterconsensus.simulation.state_checks import Findings, check_state
from clusterconsensus.simulation.workloads import OwnWorkload, Workload
from clusterconsensus.simulation.world.disk import Disk, PowerFailure
from clusterconsensus.simulation.world.guard import RealWorldError
from clusterconsensus.simulation.world.loop import (
    SimulatedLoop,
    StalledError,
    World,
)
from clusterconsensus.simulation.world.network import Network, SimulatedTransport

__all__ = [
    "FAULTS",
    "Action",
    "BrokenError",
    "Cluster",
    "Disk",
    "Fault",
    "Findings",
    "GoneError",
    "History",
    "LivenessError",
    "Machine",
    "Network",
    "Operation",
    "OwnWorkload",
    "Plan",
    "PowerFailure",
    "RealWorldError",
    "Recorder",
    "Recording",
    "Result",
    "SimulatedLoop",
    "SimulatedTransport",
    "StalledError",
    "Violation",
    "Workload",
    "World",
    "check_state",
    "draw",
    "render",
    "run",
]
