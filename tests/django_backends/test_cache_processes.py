"""A project with the manual's settings: commands, forks and web workers share one member."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import django
import pytest

from tests.django_backends.hosts import SETTINGS
from tests.harness.commands import process_output
from tests.manual.pages import as_program, stated_output
from tests.store.shared import servers
from tests.store.shared.helpers import member_pid, stop_member
from tests.support.documents import free_ports, tabs
from tests.support.patience import PATIENCE
from tests.sync.helpers import until

pytestmark = pytest.mark.slow

EXAMPLE, ASYNC_EXAMPLE = tabs("django-cache")
PROJECT = f"""
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["*"], "urls"
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}}
INSTALLED_APPS, MIDDLEWARE = {["django_tasks"] * (django.VERSION < (6,))}, []
{SETTINGS}
"""
URLS = """
from django.core.cache import cache
from django.http import HttpResponse
from django.urls import path

def count(request):
    cache.add("hits", 0)
    return HttpResponse(cache.incr("hits"))

async def count_async(request):
    cache.add("hits", 0)
    return HttpResponse(await cache.aincr("hits"))

urlpatterns = [path("", count), path("async", count_async)]
"""
OWN_STORE = "from clusterconsensus.sync import Store\nstore = Store.from_env()"
OWN_STORE_OPTIONS = """
for each in (*CACHES.values(), *TASKS.values()):
    each.setdefault("OPTIONS", {})["STORE"] = "own.store"
"""
COMMANDS = """
from django.core.management import call_command

call_command("check", fail_level="WARNING")
call_command("check", deploy=True)
for name in ("migrate", "makemigrations", "showmigrations"):
    call_command(name, skip_checks=False)
call_command("createcachetable")
"""


@pytest.fixture
def data(tmp_path, monkeypatch):
    (tmp_path / "project.py").write_text(PROJECT)
    (tmp_path / "urls.py").write_text(URLS)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "project")
    monkeypatch.setenv("CLUSTERCONSENSUS_DIRECTORY", str(tmp_path / "data"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    yield tmp_path / "data"
    stop_member(tmp_path / "data")


def manage(*arguments):
    command = [sys.executable, "-m", "django", *arguments, "--verbosity=0"]
    return process_output(command, text=True, timeout=PATIENCE)


@pytest.mark.parametrize("has_own_store", [False, True])
def test_commands_that_need_no_store_start_no_member(data, has_own_store):
    if has_own_store:
        (data.parent / "own.py").write_text(OWN_STORE)
        (data.parent / "project.py").write_text(PROJECT + OWN_STORE_OPTIONS)
    manage("shell", "-c", COMMANDS)
    assert not data.exists()


@pytest.mark.parametrize("source", [EXAMPLE, as_program(ASYNC_EXAMPLE)], ids=["blocking", "async"])
def test_documented_example_prints_the_stated_output(data, source):
    assert manage("shell", "-c", source) == stated_output(source) == "1\n"


def test_forked_child_and_later_command_continue_the_count(data):
    fork = "import os\nif os.fork(): os.wait()\nprint(cache.incr('logins:alice'), flush=True)"
    assert manage("shell", "-c", f"{EXAMPLE}import sys; sys.stdout.flush()\n{fork}") == "1\n2\n3\n"
    assert manage("shell", "-c", EXAMPLE) == "4\n"


@pytest.mark.parametrize(
    "server",
    [
        "gunicorn --workers 2 --bind 127.0.0.1:{} django.core.wsgi:get_wsgi_application()",
        "uvicorn --factory --port {} django.core.asgi:get_asgi_application",
    ],
)
def test_server_starts_the_member_before_any_request_and_shares_it(data, server):
    [port] = free_ports(1)
    address, command = f"127.0.0.1:{port}", [sys.executable, "-m", *server.format(port).split()]
    with servers.running(command, data.parent), ThreadPoolExecutor(4) as pool:
        until(lambda: member_pid(data))
        member = member_pid(data)
        until(lambda: servers.get(address))
        counts = pool.map(lambda path: int(servers.get(address, path)), ["/", "/async"] * 10)
        assert sorted(counts) == list(range(2, 22))
        program = "from django.core.cache import cache; print(cache.get('hits'))"
        assert manage("shell", "-c", program) == "21\n"
        assert member_pid(data) == member
