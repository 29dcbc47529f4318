"""A real kube-apiserver keeps its objects in three members while the master is killed.

``make kubernetes`` runs this file; ``make test`` does not collect it. The API server has no nodes,
webhooks or aggregated APIs, so it connects only to the members and to itself, all on loopback.
"""

import http.client
import json
import re
import secrets
import shutil
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

import pytest
import trustme

from tests.harness.processes import ROOT, Process
from tests.participant.helpers import Ports
from tests.support.patience import PATIENCE
from tests.system.cluster_lifecycle.served import Served

NAMESPACE = "/api/v1/namespaces/default"
MAPS, SECRETS = f"{NAMESPACE}/configmaps", f"{NAMESPACE}/secrets"
LOOPBACK = "0100007F"
"""127.0.0.1, as /proc/net writes it."""


def wait_for(condition):
    """Return the first true result of a condition. Connection errors count as false."""
    deadline = time.monotonic() + 3 * PATIENCE
    while time.monotonic() < deadline:
        with suppress(OSError, http.client.HTTPException):
            if result := condition():
                return result
        time.sleep(0.25)
    pytest.fail("timed out")


def etcd_call(address, path, **body):
    with closing(http.client.HTTPConnection(address, timeout=PATIENCE)) as connection:
        connection.request("POST", f"/v3{path}", json.dumps(body))
        return json.load(connection.getresponse())


class ApiServer:
    """A kube-apiserver process, and a client of it."""

    def __init__(self, base, address, endpoints):
        self.address, self.log, self._token = address, base / "api.log", secrets.token_hex()
        authority, pem, tokens = trustme.CA(), base / "api.pem", base / "tokens.csv"
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
        tokens.write_text(f"{self._token},tester,1,system:masters\n")
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        authority.configure_trust(self._context)
        program = shutil.which("kube-apiserver")
        assert program, "kube-apiserver is not on the PATH"
        self._command = [
            program,
            "--etcd-servers=" + ",".join(f"http://{each}" for each in endpoints),
            *(
                f"--{each}=127.0.0.1"
                for each in ("bind-address", "advertise-address", "external-hostname")
            ),
            f"--secure-port={address.partition(':')[2]}",
            "--endpoint-reconciler-type=none",  # the others refuse a loopback address
            "--service-cluster-ip-range=127.1.0.0/24",
            f"--service-account-issuer=https://{address}",
            *(f"--service-account-{each}-file={pem}" for each in ("key", "signing-key")),
            *(f"--tls-{each}-file={pem}" for each in ("cert", "private-key")),
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--event-ttl=3s",
        ]

    @contextmanager
    def running(self, *options):
        def is_ready():
            assert process.poll() is None, "kube-apiserver has exited"
            return all(self.request("GET", path)[0] == 200 for path in ("/readyz", NAMESPACE))

        self.log.write_text("")
        try:  # an empty environment names no proxy
            with Process([*self._command, *options], self.log, env={}) as process:
                wait_for(is_ready)
                assert socket_hosts(process.pid) == {LOOPBACK}
                yield
                assert socket_hosts(process.pid) == {LOOPBACK}
        finally:
            print(self.log.read_text()[-5000:])

    @contextmanager
    def open(self, method, path, body=None):
        connection = http.client.HTTPSConnection(
            self.address, context=self._context, timeout=PATIENCE
        )
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        if isinstance(body, str):
            headers["Content-Type"] = "application/yaml"
        elif body:
            body = json.dumps(body)
        with closing(connection):
            connection.request(method, path, body, headers)
            with connection.getresponse() as response:
                yield response

    def request(self, method, path, body=None):
        with self.open(method, path, body) as response:
            is_json = response.headers.get_content_type() == "application/json"
            return response.status, json.load(response) if is_json else response.read()

    def create(self, path, name, **fields):
        """Create an object, and retry after an unknown outcome as a controller would."""
        body = {"metadata": {"name": name}, **fields}
        wait_for(lambda: self.request("POST", path, body)[0] in (201, 409))

    def names(self, path):
        """List objects in pages."""
        names, token = [], ""
        while token is not None:
            _, page = self.request("GET", f"{path}?limit=7&continue={quote(token)}")
            names += [item["metadata"]["name"] for item in page["items"]]
            token = page["metadata"].get("continue")
        return names


def socket_hosts(pid):
    """Return the hosts to which the sockets of a process are bound or connected."""
    process, links, hosts = Path(f"/proc/{pid}"), set(), set()
    for descriptor in (process / "fd").iterdir():
        with suppress(FileNotFoundError):
            links.add(str(descriptor.readlink()))
    for table in (process / "net").iterdir():
        if table.name in ("tcp", "tcp6", "udp", "udp6"):
            for row in map(str.split, table.read_text().splitlines()[1:]):
                if f"socket:[{row[9]}]" in links:
                    hosts |= {end[:-5] for end in row[1:3] if not end.endswith(":0000")}
    return hosts


def next_event(watch):
    """Return the type and the object name of the next event that is not a bookmark."""
    events = (event for event in map(json.loads, watch) if event["type"] != "BOOKMARK")
    event = next(events)
    return event["type"], event["object"]["metadata"].get("name")


def check_objects(api):
    api.create(MAPS, "largest", data={"a": "x" * 2**20})
    _, stored = api.request("GET", f"{MAPS}/largest")
    for letter, status in (("y", 200), ("z", 409)):
        update = {**stored, "data": {"a": letter * 2**20}}
        assert api.request("PUT", f"{MAPS}/largest", update)[0] == status
    assert api.request("DELETE", f"{MAPS}/largest")[0] == 200
    api.create(f"{NAMESPACE}/events", "leased", involvedObject={"namespace": "default"})
    wait_for(lambda: not api.names(f"{NAMESPACE}/events"))


def check_manifest(api):
    """The shipped objects are valid, and their pod is admitted at the level ``restricted``."""
    labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
    namespace = {"metadata": {"name": "store", "labels": labels}}
    assert api.request("POST", "/api/v1/namespaces", namespace)[0] == 201
    api.create("/api/v1/namespaces/store/serviceaccounts", "default")
    text = (ROOT / "examples" / "deploy" / "kubernetes.yaml").read_text()
    groups = ("api/v1", "api/v1", "apis/policy/v1", "apis/apps/v1")
    kinds = ("services", "services", "poddisruptionbudgets", "statefulsets")
    for group, kind, document in zip(groups, kinds, text.split("\n---\n"), strict=True):
        path = f"/{group}/namespaces/store/{kind}?fieldValidation=Strict"
        with api.open("POST", path, document) as response:
            created = json.load(response)
            assert (response.status, response.getheader("Warning")) == (201, None), created
    spec = created["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    assert container["resources"]["requests"].keys() == {"cpu", "memory"}
    assert re.fullmatch(r"clusterconsensus:\d+\.\d+\.\d+", container["image"])
    # No controller runs, so create the pod as the StatefulSet's would.
    spec["volumes"].append({"name": "data", "persistentVolumeClaim": {"claimName": "data"}})
    pod = {"metadata": {"name": "store-0"}, "spec": spec}
    path = "/api/v1/namespaces/store/pods?dryRun=All"
    wait_for(lambda: api.request("POST", path, pod)[0] == 201)
    del container["securityContext"]
    status, refusal = api.request("POST", path, pod)
    assert (status, "violates PodSecurity" in refusal["message"]) == (403, True)


def check_failover(api, served, endpoints):
    """Kill the master during writes. Return the names of the objects that were written."""

    def master():
        for name, address in endpoints.items():
            status = etcd_call(address, "/maintenance/status")
            if status.get("leader") == status["header"]["member_id"]:
                return name
        return None

    # A streamed list only works if the API server trusts the store's watch progress.
    query = "watch=1&allowWatchBookmarks=1&sendInitialEvents=1&resourceVersionMatch=NotOlderThan"
    names = [f"map-{number:03}" for number in range(100)]
    with (
        api.open("GET", f"{MAPS}?{query}") as busy,
        api.open("GET", f"{SECRETS}?{query}") as quiet,
        ThreadPoolExecutor(4) as writers,
    ):
        assert [json.loads(next(watch))["type"] for watch in (busy, quiet)] == ["BOOKMARK"] * 2
        victim = wait_for(master)
        writes = writers.map(lambda name: api.create(MAPS, name), names)
        events = [next_event(busy) for _ in names[:10]]
        served.kill(victim)
        list(writes)
        events += [next_event(busy) for _ in names[10:]]
        assert sorted(events) == [("ADDED", name) for name in names]
        served.start(victim)
        api.create(SECRETS, "after")
        assert next_event(quiet) == ("ADDED", "after")
    assert "Terminating all watchers" not in api.log.read_text()
    return names


@pytest.mark.timeout(900)
def test_api_server_keeps_objects_and_watches_when_the_master_dies(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("CLUSTERCONSENSUS_NO_AUTO_COMPACTION", "1")
    with ExitStack() as stack:
        ports = stack.enter_context(closing(Ports()))
        endpoints = {name: ports.take() for name in "abc"}
        options = {name: {"etcd": address} for name, address in endpoints.items()}
        served = stack.enter_context(Served(tmp_path, "abc", options=options))

        def read_first_revision():
            return etcd_call(endpoints["a"], "/kv/range", key="AA==", revision=1)

        wait_for(lambda: "header" in read_first_revision())
        api = ApiServer(tmp_path, ports.take(), endpoints.values())
        with api.running():
            check_objects(api)
            check_manifest(api)
            names = check_failover(api, served, endpoints)
            assert api.names(MAPS) == names
        with api.running("--etcd-compaction-interval=5s"):
            assert len(api.request("GET", MAPS)[1]["items"]) == len(names)
            wait_for(lambda: "compacted" in read_first_revision().get("message", ""))
    assert "Traceback" not in capfd.readouterr().err
