"""The shipped Compose file, with a Docker engine on each host."""

import re

import yaml

from tests.support.documents import value
from tests.system.deployments import shipped
from tests.system.deployments.commands import run, wait
from tests.system.deployments.installation import INSTALLED
from tests.system.deployments.three_hosts import LONG_JOB_SECONDS, ThreeHosts

FILE = "/srv/shop/compose.yaml"
COMPOSE = f"sudo docker compose -f {FILE}"


class Compose(ThreeHosts):
    name, tab = "compose", "Compose"

    def __init__(self, workspace):
        super().__init__(workspace)
        for host in self.hosts.values():
            run("mount", "--bind", INSTALLED, host.add_disk("/images"))

    def install(self, host):
        host.write(FILE, shipped.file("compose.yaml"))
        host.shell("systemctl enable --now docker; docker load < /images/shop.tar")
        host.shell(f"{COMPOSE} up --detach", user="admin")

    def prepare_release(self, host):
        """Give the tag to a new image, so that Compose recreates both containers."""
        image = "FROM shop:latest\nLABEL release=$(date +%s)"
        host.shell(f'echo "{image}" | docker build -t shop:latest -')

    def restart(self, host):
        before = host.shell("docker ps -q --no-trunc").split()
        host.shell(f"{COMPOSE} up --detach", user="admin")
        assert not set(before) & set(host.shell("docker ps -q --no-trunc").split())

    def kill_repeatedly(self, member):
        host = self.hosts[member]
        pids = f"docker inspect -f '{{{{.State.Pid}}}}' $({COMPOSE} ps -aq)"
        killed = {"0"}
        for _ in range(3):
            wait(lambda: not killed & set(host.shell(pids).split()), "both containers run")
            killed.update(running := host.shell(pids).split())
            host.shell(f"kill -KILL {' '.join(running)}")

    def back_up(self):
        command = re.search(r"docker compose .*snapshot save.*", shipped.file("compose.yaml"))
        assert command, "compose.yaml does not say how to back up"
        assert command[0] == value("backups/compose")
        self.hosts["a"].shell(f"sudo COMPOSE_FILE={FILE} {command[0]}", user="admin")

    def further_steps(self, life):
        def published_ports():
            """Change one host, and deploy, in the order of operating/deployment.md."""
            host, file = self.hosts["c"], yaml.safe_load(shipped.file("compose.yaml"))
            for service in file["services"].values():
                del service["network_mode"]
            file["services"]["web"]["ports"] = [f"{port}:{port}" for port in (7001, 7200, 8000)]
            host.write(FILE, yaml.safe_dump(file))
            host.shell("echo CLUSTERCONSENSUS_LISTEN=0.0.0.0:7001 >> /etc/shop/env")
            life.load.stop("c")
            host.shell(f"{COMPOSE} up --detach")
            life.wait_until_healthy()
            self.prepare_release(host)
            life.start_long_job("c", LONG_JOB_SECONDS)
            host.shell(f"{COMPOSE} stop worker")
            self.restart(host)

        return [published_ports]

    def log(self, host):
        return host.journal() + host.shell(f"{COMPOSE} logs --timestamps 2>&1 || true")
