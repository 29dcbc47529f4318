"""A real HTTP proxy that passes upgrades on, and denies ``submit``, lets no client write.

``make .venv/proxies/made`` installs Caddy and Traefik.
"""

import os
import shutil
import sys
from string import Template

import pytest

from clusterconsensus.sync import StoreClient
from tests.harness.commands import run_process
from tests.harness.processes import ROOT, Process
from tests.harness.web import fetch
from tests.support.patience import PATIENCE
from tests.support.programs import require
from tests.sync.helpers import until
from tests.system.cluster_lifecycle.children import SOURCE
from tests.system.cluster_lifecycle.releases import PREVIOUS, unpacked
from tests.system.cluster_lifecycle.served import Served

pytestmark = pytest.mark.slow

PATH = os.pathsep.join([str(ROOT / ".venv/proxies/bin"), os.environ["PATH"], "/usr/sbin"])

CADDY = """
{
    admin off
    auto_https off
}
http://$proxy {
    bind 127.0.0.1
    respond /_clusterc/store/submit 403
    reverse_proxy $member
}
"""
TRAEFIK = """
http:
  routers:
    store: {rule: "!Path(`/_clusterc/store/submit`)", service: store}
  services:
    store: {loadBalancer: {servers: [{url: "http://$member"}]}}
"""
HAPROXY = """
listen store
    mode http
    bind $proxy
    http-request deny if { path_end /submit }
    server a $member
"""
NGINX = """
daemon off; master_process off; pid $home/pid; error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path $home/1; proxy_temp_path $home/2; fastcgi_temp_path $home/3;
    uwsgi_temp_path $home/4; scgi_temp_path $home/5;
    server {
        listen $proxy;
        location = /_clusterc/store/submit { return 403; }
        location / {
            proxy_pass http://$member;
            proxy_http_version 1.1;
            proxy_set_header Host $$http_host;
            proxy_set_header Upgrade $$http_upgrade;
            proxy_set_header Connection "Upgrade";
        }
    }
}
"""
PROXIES = {
    "caddy": (CADDY, "run --adapter caddyfile --config $file"),
    "traefik": (
        TRAEFIK,
        "--entrypoints.store.address=$proxy --providers.file.filename=$file "
        "--global.checknewversion=false --global.sendanonymoususage=false",
    ),
    "haproxy": (HAPROXY, "-db -f $file"),
    "nginx": (NGINX, "-e stderr -c $file"),
}

BUSY_CLIENT = """
import contextlib, sys
from clusterconsensus import ConsensusError, sync

with sync.StoreClient(sys.argv[1], timeout=60) as store:
    for _ in range(4):
        for _ in range(12):
            assert store.get("k") is not None
        with contextlib.suppress(ConsensusError):
            store.put("k", "changed", timeout=0.2)
"""


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    with Served(tmp_path_factory.mktemp("member"), "a") as served:
        yield served


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return unpacked(PREVIOUS.commit, tmp_path_factory)


def start_proxy(name, home, address, member):
    require(name, path=PATH)
    file = home / "proxy.yaml"  # Traefik needs this suffix
    values = {"proxy": address, "member": member, "home": home, "file": file}
    text, arguments = (Template(each).substitute(values) for each in PROXIES[name])
    file.write_text(text)
    command = [shutil.which(name, path=PATH), *arguments.split()]
    return Process(command, env={"HOME": str(home)}, cwd=home)


@pytest.mark.parametrize("name", PROXIES)
def test_denied_path_stops_the_changes_of_busy_clients(name, served, released, tmp_path):
    address = served.ports.take()
    with (
        start_proxy(name, tmp_path, address, served.clients["a"]),
        StoreClient(served.clients["a"], timeout=PATIENCE) as store,
    ):
        store.put("k", "v")
        until(lambda: fetch(f"http://{address}/readyz") is not None)
        for source in (released, SOURCE):
            environment = os.environ | {"PYTHONPATH": str(source)}
            run_process([sys.executable, "-c", BUSY_CLIENT, address], env=environment, check=True)
            assert store.get("k") == b"v"
