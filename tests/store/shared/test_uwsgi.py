"""A module-level store under uWSGI, which forks in C."""

import contextlib
import glob
import os
import signal
import sys
import sysconfig

import pytest

from clusterconsensus.storage.files import RealFiles
from clusterconsensus.sync import Store
from tests.harness.commands import process_output
from tests.participant.helpers import Ports
from tests.store.shared.helpers import member_pid, stop_member
from tests.store.shared.servers import get, running
from tests.support.patience import PATIENCE
from tests.support.programs import require
from tests.sync.helpers import served, until

UWSGI = os.path.join(sys.prefix, "bin", "uwsgi")  # `make .venv/bin/uwsgi` builds it

pytestmark = pytest.mark.slow

SHOP = """
import os
from clusterconsensus.sync import Store, StoreClient

{setup}

def application(environ, respond):
    respond("200 OK", [])
    try:
        if environ["PATH_INFO"] == "/hold":
            return [b"%r" % store.lock("held", ttl=600).acquire(timeout=0)]
        return [b"%d %d" % (store.counter("hits").add(), os.getpid())]
    except Exception as error:
        return [repr(error).encode()]
"""
SHARED = "store = Store('a', members={members!r}, directory={directory!r}, shared=True)"
THREADS = "--enable-threads"
MASTER = f"--master --processes 2 {THREADS}"
WORKING = {
    "master": MASTER,
    "lazy": f"{MASTER} --lazy-apps",
    "threads": "--master --processes 2 --threads 2",
    "fork-hooks": f"{MASTER} --py-call-uwsgi-fork-hooks",
    "no-master": f"--processes 2 {THREADS}",
    "one-process": THREADS,
}


class Site:
    def __init__(self, program, home, ports):
        self.program, self.home, self.address = program, home, ports.take()
        self.store = {"members": {"a": ports.take()}, "directory": str(home / "shared")}

    def serve(self, options, setup=SHARED):
        command = [self.program, "--need-app", "--module", "shop", "--home", sys.prefix]
        command += ["--http-socket", self.address, *options.split()]
        command += ["--hook-accepting", "print:ACCEPTING"]
        return running(command, self.home, shop=SHOP.format(setup=setup.format(**self.store)))

    def get(self, path="/"):
        bodies = []
        until(lambda: bodies.append(get(self.address, path)) or bodies[-1])
        return bodies[-1]

    def wait_for_workers(self, count):
        """Wait until this many workers have started, and therefore handle signals."""
        until(lambda: self.log.splitlines().count("ACCEPTING") >= count)

    def has_member(self):
        return RealFiles().lock_holder(f"{self.store['directory']}/lock")

    @property
    def log(self):
        return (self.home / "log").read_text()


@pytest.fixture
def site(tmp_path):
    folders = sysconfig.get_config_vars("LIBDIR", "LIBPL")
    if not any(glob.glob("libpython3*", root_dir=each) for each in folders):
        pytest.skip("uWSGI needs libpython, which this build of Python lacks")
    require(UWSGI)
    with contextlib.closing(Ports()) as ports:
        yield Site(UWSGI, tmp_path, ports)


@pytest.mark.parametrize("name", WORKING)
def test_member_starts_without_a_request_and_a_stop_releases_locks(site, name):
    with site.serve(WORKING[name]) as server:
        site.wait_for_workers(1 if name == "one-process" else 2)
        until(site.has_member)
        assert [site.get().split()[0] for _ in range(5)] == list("12345")
        assert site.get("/hold") == "True"
        with Store("a", **site.store, shared=True) as store:
            assert not store.lock("held").acquire(timeout=0)
            send = os.killpg if name == "no-master" else os.kill  # only a master forwards signals
            send(server.pid, signal.SIGINT)
            with store.lock("held", timeout=PATIENCE):
                server.wait(PATIENCE)
    assert "Traceback" not in site.log


def test_reload_keeps_data_and_releases_locks(site):
    with site.serve(MASTER) as server:
        site.wait_for_workers(2)
        assert site.get("/hold") == "True"
        count, old = site.get().split()
        server.send_signal(signal.SIGHUP)
        site.wait_for_workers(4)
        later, new = site.get().split()
        assert (int(later), new != old) == (int(count) + 1, True)
        assert site.get("/hold") == "True"


@pytest.mark.parametrize("name", ["master", "lazy"])
def test_member_process_survives_a_reload_and_is_restarted(site, name):
    directory = site.store["directory"]
    try:
        with site.serve(WORKING[name], SHARED.replace("True", "'process'")) as server:
            site.wait_for_workers(2)
            assert site.get().split()[0] == "1"
            os.kill(member_pid(directory), signal.SIGKILL)
            assert site.get().split()[0] == "2"
            with Store("a", **site.store, shared="process"):  # a slow reload may outlast the linger
                pid = member_pid(directory)
                server.send_signal(signal.SIGHUP)
                site.wait_for_workers(4)
            assert (site.get().split()[0], member_pid(directory)) == ("3", pid)
        assert "Traceback" not in site.log
    finally:
        stop_member(directory)


def test_hook_that_the_application_assigns_later_runs_too(site):
    setup = f"{SHARED}\nimport uwsgi\nuwsgi.post_fork_hook = lambda: open('forked', 'w').close()"
    with site.serve(MASTER, setup):
        until(site.has_member)
        until((site.home / "forked").exists)


@pytest.mark.parametrize("options", [MASTER, f"--processes 2 {THREADS}"])
def test_call_before_the_fork_names_the_option(site, options):
    with site.serve(options, f"{SHARED}\nstore.get('key')") as server:
        assert server.wait(PATIENCE)
    assert "UnsupportedError" in site.log
    assert "set the option lazy-apps" in site.log


@pytest.mark.parametrize(
    "options", [WORKING[name] for name in ("lazy", "fork-hooks", "one-process")]
)
def test_call_on_import_works_where_it_is_safe(site, options):
    with site.serve(options, f"{SHARED}\nstore.put('key', 'value')"):
        assert site.get().split()[0] == "1"


@pytest.mark.parametrize("closes", [True, False])
def test_client_must_be_closed_before_the_fork(site, closes):
    with served(site.home) as (_, address):
        setup = f"store = StoreClient([{address!r}])\n"
        setup += f"early = StoreClient([{address!r}])\nearly.get('key')\n"
        # An idle loop thread does not hold the interpreter lock at the fork.
        setup += "early.close()" if closes else "import time; time.sleep(0.3)"
        with site.serve(MASTER, setup):
            body = site.get()
    assert body.startswith("1 ") if closes else "set the option lazy-apps" in body


def test_default_without_threads_works_or_names_the_option(site):
    version = process_output([site.program, "--version"], text=True)
    with site.serve("--master --processes 2") as server:
        if tuple(map(int, version.partition("-")[0].split(".")[:3])) >= (2, 0, 27):
            assert site.get().split()[0] == "1"
        else:
            assert server.wait(PATIENCE)
            assert "set the option enable-threads" in site.log
