"""Containers that share a member's directory: it runs in the one that its peers can reach."""

import contextlib

import pytest

from tests.store.shared.containers import IP, NAMES, Site, stop
from tests.store.shared.helpers import member_pid, stop_member
from tests.support.patience import PATIENCE
from tests.sync.helpers import until
from tests.system.network_faults.hosts import Hosts
from tests.system.network_faults.required import require_hosts

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

GEVENT = "from gevent import monkey; monkey.patch_all()"
GET = "import sys, urllib.request as u; print(u.urlopen(sys.argv[1]).read().decode())"


@pytest.fixture
def site(tmp_path):
    require_hosts()
    with Hosts(NAMES) as hosts, contextlib.ExitStack() as stack:
        site = Site(hosts, tmp_path, stack)
        yield site
    print(*(f"--- {name}\n{site.log(name)}" for name in NAMES), sep="\n")
    assert not any("Task exception" in site.log(name) for name in NAMES)


def start_peers(site):
    site.publish("w", "7001")
    return [site.serve(name) for name in "bc"]


@pytest.mark.parametrize("prologue", ["", GEVENT], ids=["threads", "gevent"])
def test_member_leaves_a_one_off_container_that_started_first(site, prologue):
    start_peers(site)
    command = site.hold("o", CLUSTERCONSENSUS_QUOTA="1GiB")  # also another generation
    site.hold("j", prologue)
    web = site.hold("w", prologue)
    site.write()
    assert (site.runs_in(web), site.moves("o")) == (True, 1)
    until(lambda: "its address leads to another network" in site.log("o") + site.log("j"))
    before = site.member()
    stop(command)
    site.write()
    assert site.member() == before


def test_member_follows_its_address_to_a_new_container(site):
    peers = start_peers(site)
    site.hold("w")
    new = site.hold("o")
    site.write()
    for peer in peers:  # open connections would still lead to the old container
        stop(peer)
    site.publish("o", "7001")
    site.serve("b")
    site.write()
    assert (site.runs_in(new), site.moves("o")) == (True, 1)


def test_only_member_moves_to_the_container_that_has_its_address(site):
    site.variables["CLUSTERCONSENSUS_MEMBERS"] = f"a={IP['w']}:7001"
    del site.variables["CLUSTERCONSENSUS_LISTEN"]
    site.hold("j")
    site.hold("o")
    web = site.hold("w")
    site.write()
    assert site.runs_in(web)
    assert site.log("w").count("restarts, because it cannot listen") == 1


def test_member_leaves_a_container_that_shares_the_network_but_lacks_the_certificates(site):
    certs = site.home / "certs"
    assert not site.run(
        "a", "clusterconsensus", "certs", "cluster", certs, f"a={IP['w']}"
    ).returncode
    site.variables = {
        "CLUSTERCONSENSUS_NAME": "a",
        "CLUSTERCONSENSUS_MEMBERS": f"a={IP['w']}:7001",
        "CLUSTERCONSENSUS_DIRECTORY": str(site.directory),
        "CLUSTERCONSENSUS_CERTIFICATE": f"{certs}/member-a.pem",
        "CLUSTERCONSENSUS_KEY": f"{certs}/member-a.key",
        "CLUSTERCONSENSUS_AUTHORITY": f"{certs}/authority.pem",
    }
    site.hold("w", f"import os; assert not os.system('mount -t tmpfs none {certs}')")
    web = site.hold("w")
    site.write()
    assert site.runs_in(web)


def test_outage_of_the_peers_and_port_checks_do_not_restart_the_member(site):
    peers = start_peers(site)
    site.hold("w")
    site.hold("j")
    site.write()
    before = site.member()
    for peer in peers:
        stop(peer)
    until(lambda: site.listener("j"))
    first = site.listener("j")
    site.run("b", "python", "-c", GET, f"http://{IP['j']}:7001/")
    until(lambda: site.listener("j") not in (None, first))  # it has given up, and tries again
    site.serve("b")
    site.write()
    assert site.member() == before
    until(lambda: not site.listener("j"))


def test_reload_does_not_hand_the_member_to_another_container(site):
    start_peers(site)
    with contextlib.ExitStack() as stack:
        stack.callback(stop_member, site.directory)
        web = site.hold("w", is_container=False)  # so that the member outlives it
        jobs = site.hold("j", CLUSTERCONSENSUS_QUOTA="1GiB")
        site.write()
        pid = member_pid(site.directory)
        web.terminate()
        web.wait(PATIENCE)
        web = site.hold("w", is_container=False)
        stack.callback(web.wait)
        stack.callback(web.kill)
        stack.callback(stop, jobs)
        site.write()
        assert member_pid(site.directory) == pid
