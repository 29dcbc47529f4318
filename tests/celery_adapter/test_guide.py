"""The examples and the figures of the Celery guide."""

import os
import re
import sys
import uuid

import pytest
import yaml
from kombu import Exchange, Queue

from tests.celery_adapter.backend_support import application
from tests.celery_adapter.broker_site import Site
from tests.harness.commands import process_output
from tests.harness.members import stop_member
from tests.harness.processes import Process
from tests.support.documents import example, examples, value, whole_manual
from tests.support.patience import PATIENCE
from tests.sync.helpers import Background
from tests.system.deployments import shipped

CONFIG = example("celery/config")
FLASK = example("celery/flask")
FASTAPI = example("celery/fastapi")
DJANGO = example("celery/django")
SINGLETON = example("celery/singleton")
PRODUCTION_CONFIG = example("celery-production/config")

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
    variable, command = re.search(
        r"export (\w+)=.*\n(celery .*)", example("celery/laptop")
    ).groups()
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


UNCONFIGURED_SHOP = """
from celery import Celery, signals

celery = Celery("shop")

def note(text):
    with open("notes", "a") as file:
        print(text, file=file)

@celery.task(bind=True)
def report(self):
    note(f"late={self.acks_late},requeued={self.reject_on_worker_lost}")

@signals.beat_init.connect
def note_scheduler(sender, **_):
    note(type(sender.scheduler).__module__)

celery.conf.beat_schedule = {"report": {"task": "shop.report", "schedule": 1}}
"""


@pytest.mark.slow
def test_units_select_the_settings_for_an_application_that_has_only_the_urls(tmp_path):
    (tmp_path / "shop.py").write_text(UNCONFIGURED_SHOP)
    with Site(tmp_path) as site:
        urls = dict.fromkeys(["CELERY_BROKER_URL", "CELERY_RESULT_BACKEND"], "clusterconsensus://")
        options = {"cwd": tmp_path, "env": site.environment | urls, "is_group": True}
        for unit in ("celery-worker.service", "celery-beat.service"):
            line = re.search(r"^ExecStart=\S+ (.*)", shipped.file(unit).replace("\\\n", ""), re.M)
            command = [sys.executable, "-m", "celery", *line[1].split()]
            site.enter_context(Process(command, tmp_path / "log", **options))
        site.until(lambda: len(site.notes()) >= 2)
        assert site.notes()[:2] == ["clusterconsensus.celery.beat", "late=True,requeued=True"]


def test_production_steps_agree_with_the_laptop_the_units_and_the_deployment_page():
    assert set(PRODUCTION_CONFIG.splitlines()) < set(CONFIG.splitlines())
    commands = "".join(examples("celery-production").values()) + example("celery/queues")
    commands += example("deployment/member-variables")
    unit = shipped.file("clusterconsensus.service")
    program = re.search(r"ExecStart=(\S+)", unit)[1]
    directory = re.search(r"CLUSTERCONSENSUS_DIRECTORY=(\S+)", unit)[1]
    for command in ("status", "store queues"):
        assert f"sudo {program} {command} --address {directory}\n" in commands
    for name in re.findall(r"examples/deploy/(\S+\.service)", whole_manual()):
        assert shipped.file(name)
    for name in re.findall(r"^CLUSTERCONSENSUS_\w+=/.*/(.*\.(?:pem|key))$", commands, re.M):
        assert re.search(rf"sudo install .* {name} ", commands), name


def test_lock_skips_a_duplicate_of_a_running_task(store):
    def run_import(shop_id):
        others = [] if shop_id else [Background(task, each).outcome() for each in (0, 1)]
        return ["imported", *others]

    names = {"celery": application(), "run_import": run_import, "__name__": "shop"}
    exec(SINGLETON, names)
    task = names["import_orders"]
    with store.redirect(names["store"]):
        assert [task(0), task(1)] == [["imported", "skipped", ["imported"]], ["imported"]]


def test_small_result_has_the_stated_size(store):
    stated = int(value("celery/result-bytes"))
    application().backend.mark_as_done(str(uuid.uuid4()), "reports/2030-01.pdf")
    assert store.participant.status().store["size_bytes"] == pytest.approx(stated, rel=0.03)


def test_containers_have_the_stated_image_and_variables_and_no_disk():
    commands = example("celery/container-commands")
    variables = example("celery/container-variables")
    build = commands.splitlines()[0]
    assert build in shipped.file("celery/Containerfile")
    stated = dict(line.split("=", 1) for line in variables.splitlines())
    services = yaml.safe_load(shipped.file("celery/compose.yaml"))["services"]
    for name in ("web", "worker", "beat"):
        assert f"-t {services[name]['image']} " in build
        assert services[name]["environment"] == stated
        assert services[name]["read_only"]
        assert "volumes" not in services[name]


@pytest.mark.slow
def test_commands_remove_only_the_old_binding(tmp_path):
    commands = example("celery/old-binding")
    orders = Exchange("orders", "topic")
    names = ["audit", "audit2"]
    with Site(tmp_path) as site, site.app.connection_for_write() as connection:
        for name in names:
            Queue(name, orders, "order.#")(connection.default_channel).declare()
        producer = connection.Producer(exchange=orders, routing_key="order.paid")
        producer.publish("before")
        for command in commands.splitlines():
            assert site.served.command(*command.split()[1:]).returncode == 0
        producer.publish("after")
        assert [site.store.queue(f"celery:{name}").size() for name in names] == [1, 2]
