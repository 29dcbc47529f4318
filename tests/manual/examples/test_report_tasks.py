"""``examples/report_tasks.py``, with the server and the worker of its docstring."""

import pytest

from tests.harness.members import stop_member
from tests.harness.ports import Ports, is_listening
from tests.harness.processes import ROOT
from tests.jobs.processes import Site, request
from tests.sync.helpers import until


@pytest.mark.slow
def test_reports_are_listed_show_their_progress_and_end(tmp_path):
    def get(path):
        return request(address, "GET", f"/reports{path}")

    def ids(page):
        return [each["id"] for each in page["reports"]]

    with Ports() as ports, Site(tmp_path) as site:
        site.callback(stop_member, tmp_path / "data")
        site.environment["CLUSTERCONSENSUS_DIRECTORY"] = str(tmp_path / "data")
        site.environment["PYTHONPATH"] = str(ROOT / "examples")
        address = ports.take()
        site.python("-m", "flask", "--app=report_tasks", "run", "--port", address.split(":")[1])
        until(lambda: is_listening(address))
        sizes = [0, 10_000, *[1] * 19]
        added = [request(address, "POST", f"/reports/{pages}")["id"] for pages in sizes]
        second = get(f"?after={(first := get(''))['next']}")
        assert (ids(first) + ids(second), second["next"]) == (added, None)
        assert (get("?status=done"), get("?after=x"), get("/unknown")) == (400, 400, 404)

        empty, long, short, *_ = added
        site.worker("report_tasks")
        until(lambda: get(f"/{long}")["progress"])
        [running] = get("?status=running")["reports"]
        assert (running["id"], running["progress"]["of"]) == (long, 10_000)
        assert ids(get("?status=failed")) == [empty]
        assert request(address, "DELETE", f"/reports/{long}") == {"cancelled": False}
        until(lambda: get(f"/{short}")["value"] == f"report-{short}.pdf")
        assert get(f"/{long}")["status"] == "cancelled"
