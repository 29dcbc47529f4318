"""The Django and FastAPI examples of jobs.md run in real processes, and stay short."""

import contextlib
import re
import shlex
import signal
from http.client import HTTPConnection

import pytest

from tests.documents import DOCS, read
from tests.jobs.processes import Site
from tests.manual.pages import tabs
from tests.patience import PATIENCE
from tests.sync.helpers import served, until

PAGE = read(DOCS / "jobs.md")
DJANGO, FASTAPI = tabs("docs/jobs.md")
CALL, OUTPUT = re.search(r"a view calls `(.+?)`, one process prints `(.+?)`", PAGE).groups()

MAIL = """
import dataclasses, os
{imports}

@dataclasses.dataclass
class Mail:
    to: str

def build_report(time):
    return Mail(f"{{time:%H:%M}}")

def deliver(mail):
    {query}
    if mail.to == "ada" and not os.path.exists("failed"):
        open("failed", "w").close()
        raise OSError("the mail server is down")
    with open("sent", "a") as file:
        print(repr(mail), file=file)
"""

SETTINGS = """
INSTALLED_APPS = ["django.contrib.contenttypes"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
"""


@pytest.fixture
def site(tmp_path):
    with served(tmp_path) as (store, address), Site(tmp_path) as site:
        site.environment["CLUSTERCONSENSUS_ADDRESS"] = address
        site.environment["PYTHONUNBUFFERED"] = "1"
        site.store = store
        store.put(".schedules/report", '{"rule": "0 3 * * * Europe/Berlin"}')  # overdue
        yield site


def install(site, path, source, **mail):
    assert len([line for line in source.splitlines() if line]) <= 12
    source = source.replace("max_tries=10", "max_tries=10, backoff=0.01")
    source = source.replace("    print(", "    deliver(mail)\n    print(")  # fails at first
    site.write(path, f"from shop.mail import deliver\n{source}")
    site.write("shop/mail.py", MAIL.format(**mail))


def check_mails(site, process, capfd):
    until(lambda: len(site.lines("sent")) == 2)
    process.terminate()
    assert process.wait(PATIENCE) in (0, -signal.SIGTERM)  # uvicorn raises the signal again
    assert sorted(site.lines("sent")) == ["Mail(to='03:00')", "Mail(to='ada')"]
    assert capfd.readouterr().out.count(OUTPUT) == 1
    assert site.logged("OSError: the mail server is down") == 1
    assert not site.store.queue("mails").size()


@pytest.mark.slow
def test_django_example_retries_a_typed_job_and_runs_the_nightly_one(site, capfd):
    install(
        site,
        "shop/jobs.py",
        DJANGO,
        imports="from django.contrib.contenttypes import models\nfrom django.db import connection",
        query="connection.cursor().execute('select 1'); connection.connection.close()",
    )
    site.write("shop/settings.py", SETTINGS)
    _, *command = shlex.split(re.search(r"```sh\n(.*)\n", PAGE)[1])
    site.environment["DJANGO_SETTINGS_MODULE"] = "shop.settings"
    view = f"import django; django.setup(); from shop.jobs import *; {CALL}"
    assert site.python("-c", view).wait(PATIENCE) == 0
    assert (site.store.queue("mails").size(), site.logged("try 1")) == (1, 0)
    check_mails(site, site.python("-m", "clusterconsensus", *command), capfd)
    assert site.logged("running queue 'mails', 4 at a time")


@pytest.mark.slow
def test_fastapi_example_retries_a_typed_job_and_runs_the_nightly_one(site, capfd):
    endpoint = "\n@app.post('/')\nasync def order(mail: Mail):\n    await send_mail.put(mail)\n"
    install(site, "shop/app.py", FASTAPI, imports="", query="")
    site.write("shop/app.py", "\n".join(site.lines("shop/app.py")) + endpoint)
    server = site.python("-m", "uvicorn", "shop.app:app", "--host", "127.0.0.1", "--port", "0")
    until(lambda: site.logged("Uvicorn running on"))
    address = re.search(r"running on http://(\S+)", "\n".join(site.lines("log")))[1]
    with contextlib.closing(HTTPConnection(address, timeout=PATIENCE)) as web:
        web.request("POST", "/", '{"to": "ada"}', {"Content-Type": "application/json"})
        assert web.getresponse().status == 200
    check_mails(site, server, capfd)
