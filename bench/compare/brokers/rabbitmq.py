"""Three RabbitMQ nodes with a quorum queue and publisher confirms."""

import json
import secrets
import shutil
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from celery import Celery

from bench.compare.brokers.servers import Broker, Valkey, await_listener
from bench.compare.web.deployments import PATIENCE_SECONDS
from bench.support.processes import BenchError, environment
from tests.harness.commands import run_process
from tests.harness.ports import free_ports
from tests.harness.waiting import until

PROGRAMS = ("rabbitmq-server", "rabbitmqctl", "erl", "epmd")
NO_BUSY_WAITING = "+sbwt none +sbwtdcpu none +sbwtdio none"
"""Spinning schedulers would take the shared cores from the worker."""
ONLY_LOOPBACK = (
    "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1} "
    "-syslog protocol {rfc3164,udp,[{ip,{127,0,0,1}}]}"  # it opens a socket even if it is unused
)


def is_installed() -> bool:
    return all(map(shutil.which, PROGRAMS))


class RabbitMQ(Broker):
    """The nodes, a private port mapper (``epmd``), and one Valkey for the results."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        super().__init__(directory, stack)
        self._results = Valkey(directory / "results", stack)
        self._environment = _private_environment(directory)

    def start(self) -> None:
        cookie = self.directory / ".erlang.cookie"
        cookie.touch(0o600)
        cookie.write_text(secrets.token_hex())
        (self.directory / "plugins").write_text("[].")
        (self.directory / "env").touch()
        port = self._environment["ERL_EPMD_PORT"]
        self._spawn(["epmd", "-address", "127.0.0.1", "-port", port], self._environment)
        await_listener(f"127.0.0.1:{port}")
        self._results.start()
        for name in self.names:
            self._start_node(name)
        for address in self._addresses.values():
            await_listener(address)
        self._declare_queue()

    def leader(self) -> str:
        return until(
            self._queue_leader,
            "the queue has three replicas",
            seconds=PATIENCE_SECONDS,
            ignoring=(BenchError,),
        )

    def settings(self, preference: Sequence[str]) -> Mapping[str, object]:
        return {
            "broker_url": ";".join(f"amqp://{self._addresses[name]}//" for name in preference),
            "broker_transport_options": {"confirm_publish": True},
            "result_backend": self._results.url,
            "task_default_queue_type": "quorum",
        }

    def _start_node(self, name: str) -> None:
        lines = [
            f"listeners.tcp.1 = {self._addresses[name]}",
            "distribution.listener.interface = 127.0.0.1",
            "log.console.level = warning",
            "cluster_formation.peer_discovery_backend = classic_config",
        ]
        for number, peer in enumerate(self.names, 1):
            lines.append(f"cluster_formation.classic_config.nodes.{number} = {peer}@localhost")
        file = self.directory / f"{name}.conf"
        file.write_text("\n".join(lines) + "\n")
        variables = {
            "RABBITMQ_NODENAME": f"{name}@localhost",
            "RABBITMQ_DIST_PORT": str(free_ports(1)[0]),
            "RABBITMQ_CONFIG_FILE": str(file),
        }
        self._servers[name] = self._spawn(["rabbitmq-server"], self._environment | variables)

    def _declare_queue(self) -> None:
        """Create the queue, so that its leader is known before a client chooses its node."""
        settings = self.settings(self.names)
        with (
            Celery(set_as_current=False, config_source=settings) as app,
            app.connection_for_write(settings["broker_url"]) as connection,
        ):
            app.amqp.queues["celery"](connection.default_channel).declare()

    def _queue_leader(self) -> str | None:
        command = "rabbitmqctl -n a@localhost list_queues name leader online --formatter json"
        done = run_process(command.split(), env=self._environment, capture_output=True, text=True)
        if done.returncode:
            raise BenchError(f"rabbitmqctl failed: {done.stderr[:200]!r}")
        for queue in json.loads(done.stdout):
            if queue["name"] == "celery" and len(queue["online"]) == len(self.names):
                return queue["leader"].partition("@")[0]
        return None


def _private_environment(directory: Path) -> dict[str, str]:
    """Return variables that keep Erlang on loopback, and away from the host's own RabbitMQ."""
    mapper_port, control_port = free_ports(2)
    own = {
        "HOME": directory,
        "LC_ALL": "C.UTF-8",
        "ERL_CRASH_DUMP_SECONDS": 0,
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": mapper_port,
        "ERL_ZFLAGS": f"{NO_BUSY_WAITING} {ONLY_LOOPBACK}",  # also applies to rabbitmqctl
        "RABBITMQ_SCHEDULER_BIND_TYPE": "u",  # or the nodes' schedulers would share one core
        "RABBITMQ_CTL_DIST_PORT_MIN": control_port,
        "RABBITMQ_CTL_DIST_PORT_MAX": control_port,
        "RABBITMQ_MNESIA_BASE": directory,
        "RABBITMQ_LOG_BASE": directory,
        "RABBITMQ_LOGS": "-",
        "RABBITMQ_ENABLED_PLUGINS_FILE": directory / "plugins",
        "RABBITMQ_CONF_ENV_FILE": directory / "env",
        "RABBITMQ_CONFIG_FILES": directory / "none",
        "RABBITMQ_ADVANCED_CONFIG_FILE": directory / "none.config",
    }
    return environment() | {name: str(value) for name, value in own.items()}
