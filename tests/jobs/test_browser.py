"""A browser follows an export on three hosts, while the host that runs it is killed."""

import asyncio
import contextlib
import re
import sys

import pytest

from tests.admin.browser import browser, needs_browser, until_shown
from tests.harness.members import stop_member
from tests.harness.ports import Ports, is_listening
from tests.harness.processes import Process, at_home
from tests.harness.waiting import until
from tests.support.documents import tabs

PAGE = """
<button></button> <output></output>
<script>
document.querySelector("button").onclick = async () => {
  location.hash = (await (await fetch("/exports/7", { method: "POST" })).json()).id;
};
document.querySelector("button").textContent = "Export"; // only now does a click work
(async function poll() {
  const url = `/exports/${location.hash.slice(1)}`;
  const response = location.hash && (await fetch(url).catch(() => ""));
  if (response.ok) {
    const { status, progress, value } = await response.json();
    const detail = value ?? (progress ? `${progress.percent}% on ${progress.host}` : "");
    document.querySelector("output").textContent = `${status} ${detail}`;
  }
  setTimeout(poll, 100);
})();
</script>
"""

REPORT = '    current_task().report({"percent": 50})\n'
WORK = """\
    import asyncio, os, pathlib, time
    while (percent := int(pathlib.Path("percent").read_text())) < 100:
        current_task().report({{"percent": percent, "host": os.environ["CLUSTERCONSENSUS_NAME"]}})
        {sleep}(0.05)
"""
"""Replaces ``REPORT`` in the manual's task, so that the test sets the pace."""

FLASK, FASTAPI = tabs("jobs")
APPLICATIONS = {
    "flask": (
        FLASK.replace(REPORT, WORK.format(sleep="time.sleep")) + f"app.get('/')(lambda: {PAGE!r})",
        ["gunicorn app:app --bind {host}:{port}", "clusterconsensus worker app"],
    ),
    "fastapi": (
        FASTAPI.replace(REPORT, WORK.format(sleep="await asyncio.sleep"))
        + "from fastapi.responses import HTMLResponse\n"
        + f"app.get('/')(lambda: HTMLResponse({PAGE!r}))",
        ["uvicorn app:app --host {host} --port {port} --no-access-log"],
    ),
}


class Host(contextlib.ExitStack):
    """The processes of a host. Closing kills them, and the member that they have started."""

    def __init__(self, home, name, members, address, commands):
        super().__init__()
        self.address = address
        variables = {"NAME": name, "MEMBERS": members, "DIRECTORY": str(home / name)}
        env = at_home(home) | {f"CLUSTERCONSENSUS_{key}": text for key, text in variables.items()}
        host, port = address.split(":")
        self.callback(stop_member, home / name)
        for number, command in enumerate(commands):
            program = [sys.executable, "-m", *command.format(host=host, port=port).split()]
            process = Process(
                program, home / f"{name}{number}.log", is_group=True, cwd=home, env=env
            )
            self.callback(lambda process=process: print(name, process.logged()))
            self.enter_context(process)


@pytest.mark.slow
@needs_browser
@pytest.mark.parametrize("framework", APPLICATIONS)
def test_export_shows_its_progress_and_survives_the_loss_of_its_host(framework, tmp_path):
    def advance(percent):
        (tmp_path / "next").write_text(str(percent))
        (tmp_path / "next").replace(tmp_path / "percent")

    async def watch():
        async with browser(tmp_path / "browser") as page:
            await page.open(f"http://{hosts['a'].address}/")
            await until_shown(page, "button", "Export")
            await page.evaluate("document.querySelector('button').click()")
            runner = (await until_shown(page, "output", "running 10% on "))[-1]
            id = await page.evaluate("location.hash")
            assert re.fullmatch("#[0-9a-f]{32}", id)
            # As a load balancer would, use a host that survives and has not seen the request.
            await page.open(f"http://{hosts['c' if runner == 'b' else 'b'].address}/{id}")
            advance(40)
            await until_shown(page, "output", f"running 40% on {runner}")
            hosts[runner].close()
            advance(70)
            await until_shown(page, "output", "running 70% on ", without=f"on {runner}")
            advance(100)
            await until_shown(page, "output", "succeeded 7.pdf")

    source, commands = APPLICATIONS[framework]
    (tmp_path / "app.py").write_text(source.replace("@jobs.task", "@jobs.task(ttl=5)"))
    advance(10)
    with Ports() as ports, contextlib.ExitStack() as stack:
        members = ",".join(f"{name}={ports.take()}" for name in "abc")
        hosts = {
            name: stack.enter_context(Host(tmp_path, name, members, ports.take(), commands))
            for name in "abc"
        }
        until(lambda: all(is_listening(host.address) for host in hosts.values()))
        until(lambda: all((tmp_path / name / "identity").exists() for name in hosts))
        asyncio.run(watch())
