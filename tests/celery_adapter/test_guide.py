"""The examples and the figures of the Celery guide."""

import os
import re
import sys
import textwrap
import uuid

import pytest

from tests.celery_adapter.backend_support import application
from tests.documents import FENCE, ROOT, read
from tests.harness.commands import process_output
from tests.harness.members import stop_member
from tests.harness.processes import Process
from tests.patience import PATIENCE

GUIDE = read(ROOT / "docs/celery.md")
CONFIG, FLASK, FASTAPI, DJANGO = (textwrap.dedent(code) for _, code in FENCE.findall(GUIDE))

DJANGO_SHOP = """
import os
from celery import Celery

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
celery = Celery("shop")
celery.config_from_object("django.conf:settings", namespace="CELERY")

@celery.task
def add(a, b):
    return a + b
"""
SCHEDULE = """
assert celery.conf.broker_url == "clusterconsensus://" and celery.conf.task_acks_late
celery.add_periodic_task(1, add.s(3, 4), task_id="tick")
"""
SHOPS = {
    "flask": (FLASK, "id = web.test_client().post('/sum').json['id']"),
    "fastapi": (FASTAPI, "id = web.routes[-1].endpoint()['id']"),
    "django": (DJANGO_SHOP, "id = add.delay(2, 3).id"),
}


@pytest.mark.slow
@pytest.mark.parametrize("framework", SHOPS)
def test_shop_runs_a_task_and_a_tick(tmp_path, framework):
    shop, request = SHOPS[framework]
    for name, code in {"celeryconfig": CONFIG, "settings": DJANGO, "shop": shop + SCHEDULE}.items():
        (tmp_path / f"{name}.py").write_text(code)
    variable, command = re.search(r"export (\w+)=.*\n(celery .*)", GUIDE).groups()
    environment = os.environ | {variable: str(tmp_path / "data")}
    environment.pop("DJANGO_SETTINGS_MODULE", None)
    options = {"cwd": tmp_path, "env": environment}
    results = f"[celery.AsyncResult(each).get({2 * PATIENCE}) for each in (id, 'tick')]"
    client = [sys.executable, "-c", f"from shop import *; {request}; print({results})"]
    worker = [sys.executable, "-m", *command.split(), "-c", 1]
    try:
        with Process(worker, is_group=True, **options):
            assert process_output(client, text=True, **options) == "[5, 7]\n"
    finally:
        stop_member(tmp_path / "data")
    assert not list(tmp_path.glob("celerybeat*")), "Celery's own scheduler has run"


def test_small_result_has_the_stated_size(store):
    stated = int(re.search(r"takes about (\d+) bytes", GUIDE)[1])
    application().backend.mark_as_done(str(uuid.uuid4()), "reports/2030-01.pdf")
    assert store.participant.status().store["size_bytes"] == pytest.approx(stated, rel=0.03)
