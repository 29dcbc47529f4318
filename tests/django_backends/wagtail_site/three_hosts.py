"""The site runs with the settings and commands of django/index.md, while a host is replaced."""

import contextlib
import itertools
import re
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.django_backends.hosts import MIGRATE, SETTINGS, SHORT_TIMEOUT, three_hosts
from tests.django_backends.wagtail_site import project
from tests.django_backends.wagtail_site.browser import Browser
from tests.django_backends.wagtail_site.project import LOGIN_LIMIT, PASSWORD, USERS
from tests.harness.members import stop_member
from tests.harness.processes import read_text
from tests.harness.waiting import until
from tests.support.patience import PATIENCE

exec(SETTINGS, _settings := {"INSTALLED_APPS": [], "MIDDLEWARE": []})
OPTIONS = _settings["TASKS"]["default"]["OPTIONS"]

TITLES = ["apple", "birch", "cedar", "elder", "hazel", "larch", "maple", "olive", "rowan", "walnut"]
MAX_FLOODS = 150
MAX_VISITS = 10_000
CLAIM_TTL = 30
LONG_SECONDS = 600
"""For migrations and the replacement. ``PATIENCE`` ignores load that begins later."""


def wait(condition, what, extra_seconds=0):
    return until(condition, what, seconds=2 * PATIENCE + extra_seconds, pause=0.2)


class Site:
    """The steps of the test. Requests go to the healthy hosts in turn."""

    def __init__(self, hosts, shared):
        self.hosts, self.healthy, self.shared = hosts, list(hosts), shared
        self.browsers = {name: Browser() for name in USERS}
        self.editor = Browser()
        self._turns, self._floods = itertools.count(), itertools.count()

    def host(self):
        return self.healthy[next(self._turns) % len(self.healthy)]

    def get(self, path):
        page = self.editor.get(self.host(), path)
        assert page.status == 200, (path, page)
        return page.text

    def noted(self, name):
        return read_text(self.shared / name).split()

    def deploy(self):
        """Migrate without a member, start the services, and migrate on all hosts at once."""
        self.hosts[0].run("python manage.py migrate", seconds=LONG_SECONDS)
        assert not self.hosts[0].data.exists()
        for host in self.hosts:  # or the last migration could outlast the other members
            host.start_services()
        for host in self.hosts:
            wait(lambda host=host: Browser().get(host, "/").status == 200, f"{host.name} serves")
        for host in self.hosts:
            (host.home / "home/migrations/0003_users.py").write_text(project.MIGRATION)
        with ThreadPoolExecutor() as pool:
            outputs = pool.map(lambda host: host.shell(MIGRATE, seconds=LONG_SECONDS), self.hosts)
        assert sum("Applying home.0003_users" in output for output in outputs) == 1

    def log_in(self, browser, name, password=PASSWORD):
        page = browser.post(self.host(), "/accounts/login/", login=name, password=password)
        if page.status == 302:
            return "admitted"
        assert page.status == 200, page
        return "blocked" if "Too many failed login attempts" in page.text else "refused"

    def flood(self):
        """Write to the cache, and return whether it has evicted its first entry."""
        number = next(self._floods)
        assert number < MAX_FLOODS
        return self.get(f"/flood/{number}") == "False"

    def guess_password(self, password="a guess"):
        """Try to log in after more writes than the cache has culled room for."""
        assert [self.flood(), self.flood()] == [True, True]
        return self.log_in(Browser(), USERS[0], password)

    def save_document(self, path, **fields):
        page = self.editor.post(self.host(), f"/admin/documents/{path}/", **fields)
        assert page.status == 302, page

    def rename(self, titles):
        for title in titles:
            self.save_document(f"edit/{TITLES.index(title) + 1}", title=title)

    def is_found(self, title):
        link = f"/admin/documents/edit/{TITLES.index(title) + 1}/"
        return link in self.get(f"/admin/documents/results/?q={title}")

    def wait_until_idle(self, extra_seconds=0):
        wait(lambda: self.get("/idle") == "True", "all tasks have ended", extra_seconds)

    @contextlib.contextmanager
    def visited(self):
        """Return a block in which the users visit all hosts. Only an unhealthy one may fail."""
        is_done = threading.Event()

        def visit(name):
            for host in itertools.islice(itertools.cycle(self.hosts), MAX_VISITS):
                if is_done.wait(0.2):
                    return
                was_healthy = host in self.healthy
                page = self.browsers[name].get(host, "/me")
                if page != (200, name):
                    assert not (was_healthy and host in self.healthy), (host.name, page)
                    assert page.status != 200 or not page.text, (host.name, page)

        with ThreadPoolExecutor(len(USERS)) as pool:
            visits = [pool.submit(visit, name) for name in USERS]
            try:
                yield
            finally:
                is_done.set()
        for each in visits:
            each.result()

    def kill(self, victim):
        self.healthy.remove(victim)
        self.host().make_master(victim.name)
        victim.kill()

    def replace(self, victim):
        """Follow the runbook for a host that has lost its disk."""
        for process in victim.processes:
            process.end()
        stop_member(victim.data)
        shutil.rmtree(victim.data)
        victim.start_services(CLUSTERCONSENSUS_SET=SHORT_TIMEOUT)
        cookie = self.editor.cookies["sessionid"]
        status = wait(lambda: self.editor.get(victim, "/me").status, "the new host responds")
        assert (status, self.editor.cookies["sessionid"]) == (500, cookie)
        members = victim.environment["CLUSTERCONSENSUS_MEMBERS"]
        address = dict(each.split("=") for each in members.split(","))[victim.name]
        command = f"clusterconsensus member replace {victim.name} {address} --timeout 10m"
        self.host().run(command, seconds=LONG_SECONDS)
        for name, browser in self.browsers.items():
            wait(lambda n=name, b=browser: b.get(victim, "/me") == (200, n), f"{name} is known")


@pytest.fixture
def site(tmp_path):
    shared = tmp_path / "shared"
    with three_hosts(tmp_path, project.create(shared)) as hosts:
        for host in hosts:
            host.environment["DJANGO_SETTINGS_MODULE"] = "shop.settings.dev"
            host.environment["GUNICORN_CMD_ARGS"] = "--timeout 0"  # the machine may be busy
        yield Site(hosts, shared)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_site_keeps_its_users_documents_limits_and_tasks_while_a_host_is_replaced(site):
    began = time.time()
    site.deploy()
    for name, browser in [*site.browsers.items(), (USERS[0], site.editor)]:
        assert site.log_in(browser, name) == "admitted"
    for _ in TITLES:
        site.save_document("add", title="draft", file=b"text")
    site.wait_until_idle()

    with site.visited():
        ids = {name: site.get(f"/enqueue/{name}") for name in ("hung", "flaky", "broken")}
        [busy] = wait(lambda: site.noted("hung"), "the task hangs")
        victim = next(host for host in site.hosts if host.name != busy)
        site.rename(TITLES[:5])
        while not site.flood():
            pass
        guesses = [site.guess_password() for _ in range(LOGIN_LIMIT - 2)]
        site.kill(victim)
        reports = len(set(site.noted("reports")))
        site.rename(TITLES[5:])
        guesses += [site.guess_password() for _ in range(3)]
        site.replace(victim)
        guesses.append(site.guess_password(PASSWORD))
        site.wait_until_idle(OPTIONS["TIME_LIMIT"] + CLAIM_TTL)
        wait(lambda: len(set(site.noted("reports"))) > reports, "the next report has run", 60)

    assert guesses == ["refused"] * LOGIN_LIMIT + ["blocked"] * 2
    assert [title for title in TITLES if site.is_found(title)] == TITLES
    assert len(set(site.noted("reports"))) <= time.time() // 60 - began // 60
    assert {name: site.get(f"/result/{id}") for name, id in ids.items()} == {
        "hung": "SUCCESSFUL TimeoutError",
        "flaky": "SUCCESSFUL ConnectionError ConnectionError",
        "broken": "FAILED" + " LookupError" * OPTIONS["MAX_ATTEMPTS"],
    }
    output = site.host().run("python manage.py clusterconsensus_failed")
    [failed] = re.findall(r"(?m)^\d{4}-.*", output)  # the member's warnings have no date here
    assert failed.endswith(f"{ids['broken']}  shop.tasks.broken  LookupError: no such customer")
    (site.shared / "repaired").touch()
    site.host().run("python manage.py clusterconsensus_failed --retry-all")
    site.wait_until_idle()
    assert site.get(f"/result/{ids['broken']}").startswith("SUCCESSFUL")
    assert all(process.poll() is None for host in site.hosts for process in host.processes[-2:])
