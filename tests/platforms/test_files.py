"""Quick checks of the deployment files, and of what ``make hosts`` reads from the manual."""

import configparser
import inspect
import re
import subprocess

import pytest
import yaml

from tests.documents import DOCS, PAGES, read
from tests.platforms import life, shipped

TABS = re.findall(r'^=== "(.*)"$', shipped.section("runbook.md", "Prepare the shell"), re.MULTILINE)


def unit(name):
    parser = configparser.ConfigParser(interpolation=None)
    parser.read_string(shipped.file(f"{name}.service"))
    return parser


def test_manifest_pulls_the_tag_that_the_containerfile_builds():
    (tag,) = re.findall(r"docker build .*-t (\S+)", shipped.file("Containerfile"))
    assert re.findall(r"image: (\S+)", shipped.file("kubernetes.yaml")) == [tag]


def test_documented_client_address_leads_only_to_ready_pods():
    (variable,) = shipped.blocks("kubernetes.md", "Clients")
    name, port = variable.strip().partition("=")[2].split(":")
    objects = yaml.safe_load_all(shipped.file("kubernetes.yaml"))
    services = {o["metadata"]["name"]: o["spec"] for o in objects if o["kind"] == "Service"}
    assert [each["port"] for each in services[name]["ports"]] == [int(port)]
    assert "publishNotReadyAddresses" not in services[name]


def test_documented_grace_periods_end_10_seconds_before_the_shipped_stop_timeouts():
    worker = yaml.safe_load(shipped.file("compose.yaml"))["services"]["worker"]
    timeouts = [worker["stop_grace_period"], unit("shop-worker")["Service"]["TimeoutStopSec"]]
    manual = "".join(map(read, PAGES))
    periods = re.findall(r"worker .*--grace[ =](\d+)s|`grace` seconds \((\d+) by default", manual)
    longest = max(int("".join(each)) for each in periods)
    assert longest + 10 <= min(int(each.rstrip("s")) for each in timeouts)


def test_every_incident_of_the_runbook_has_a_step():
    titles = re.findall(r"^## (.*)\n\n\*\*Symptom", read(DOCS / "runbook.md"), re.MULTILINE)
    source = inspect.getsource(life)
    assert len(titles) == 5
    assert [each for each in titles if f'"{each}"' not in source] == []


@pytest.mark.parametrize("tab", TABS)
def test_preamble_defines_what_the_steps_use(tab):
    preamble = shipped.preamble(tab)
    for name in ("start_member()", "stop_member()", "as_member()", "clusterconsensus()", "KEEP="):
        assert name in preamble


def test_names_change_only_in_the_lines_that_set_them():
    script = 'A=1 B="x y"\necho A=1\n'
    assert shipped.with_names(script, A="2", B="z") == 'A="2" B="z"\necho A=1\n'


@pytest.mark.parametrize(
    ("script", "passes"),
    [
        ("true", True),
        ("false\ntrue", False),
        ("false && true", False),
        ("false  # exits with 1\n", True),
        ("true  # exits with 1\n", False),
        ("(exit 2)  # exits with 1\n", False),
    ],
)
def test_block_passes_only_with_its_documented_status(script, passes):
    assert (subprocess.call(["sh", "-ec", shipped.checked(script)]) == 0) == passes
