"""``examples/seat_service.py`` and its page: three servers, a deploy and an outage."""

import asyncio
import contextlib
import functools
import sys
import textwrap

import pytest

from tests.admin.browser import browser, needs_browser, until_shown
from tests.harness import waiting
from tests.harness.commands import run_process
from tests.harness.ports import Ports
from tests.harness.processes import ROOT, Process
from tests.harness.web import fetch
from tests.manual.examples.programs import Client
from tests.participant.environments import environment
from tests.support.documents import example
from tests.support.patience import PATIENCE

EXAMPLES = ROOT / "examples"
FIRST_VERSION = """
from dataclasses import dataclass

from clusterconsensus import Machine, Participant, Table


@dataclass
class Booking:
    customer: str
    expires: float | None


class Seats(Machine):
    bookings: Table[int, Booking] = {}

    def hold(self, seat: int, customer: str, seconds: float) -> Booking:
        return self.bookings.setdefault(seat, Booking(customer, self.context.time + seconds))

    def buy(self, seat: int, customer: str) -> Booking:
        self.bookings[seat].expires = None
        return self.bookings[seat]


member = Participant.from_env(Seats())
"""

until = functools.partial(waiting.until, seconds=PATIENCE, pause=0.1)


def next_version():
    method = "    def cancel(self, seat: int) -> None:\n        self.bookings.pop(seat, None)\n"
    program = example("service/program").replace("(Machine, version=3)", "(Machine, version=4)")
    program = program.replace("    @timer", f"{method}\n    @timer")
    return program + "\n" + example("service/new-route")


def python(*arguments, cwd):
    command = [sys.executable, *map(str, arguments)]
    variables = environment(cluster="seats", directory=cwd / "unused")
    done = run_process(command, cwd=cwd, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_page_shows_the_whole_example():
    program = (EXAMPLES / "seat_service.py").read_text().partition('"""\n\n')[2]
    assert example("service/program").strip() == program.strip()


@pytest.mark.slow
def test_unit_test_passes(tmp_path):
    (tmp_path / "seat_service.py").write_text(example("service/program"))
    call = "test_hold_keeps_others_out_until_it_expires()"
    python("-c", example("service/unit-test") + "\n" + call, cwd=tmp_path)


@pytest.mark.slow
def test_test_with_a_member_passes(tmp_path):
    (tmp_path / "seat_service.py").write_text(example("service/program"))
    call = "test_purchase_sends_a_ticket(Path('data'))"
    python("-c", example("service/member-test") + "\n" + call, cwd=tmp_path)


@pytest.mark.slow
def test_repeated_purchase_adds_no_second_ticket(tmp_path):
    program = """
        from clusterconsensus.testing import with_context
        from seat_service import Seats

        seats = Seats()
        with_context(seats.hold, time=1000)(12, "ada", seconds=60)
        with_context(seats.buy)(12, "ada")
        seats.ticket_sent(12, "ada", None)
        with_context(seats.buy)(12, "ada")
        print(seats.unsent, seats.tickets_sent)
    """
    (tmp_path / "seat_service.py").write_text(example("service/program"))
    assert python("-c", textwrap.dedent(program), cwd=tmp_path) == "{} 1\n"


@pytest.mark.slow
def test_directory_of_the_version_without_tickets_opens_after_a_crash(tmp_path):
    purchase = """
        import asyncio, os, sys
        from seat_service import Seats, member

        async def main(seat):
            await member.start()
            while max(1, member.status().state_version) < Seats.__state_version__:
                await asyncio.sleep(0.01)
            await member.call(Seats.hold, seat, "ada", 3600)
            await member.call(Seats.buy, seat, "ada")
            while await member.read(lambda seats: len(getattr(seats, "unsent", ()))):
                await asyncio.sleep(0.01)
            print("bought", list(member.state.bookings), flush=True)
            os._exit(0)

        asyncio.run(main(int(sys.argv[1])))
    """
    outputs = []
    for seat, program in enumerate([FIRST_VERSION, example("service/program")], 1):
        (tmp_path / "seat_service.py").write_text(program)
        outputs.append(python("-B", "-c", textwrap.dedent(purchase), seat, cwd=tmp_path))
    assert outputs == ["bought [1]\n", "ticket for seat 2 to 'ada'\nbought [1, 2]\n"]


def test_timer_of_the_guide_is_in_the_program_that_mypy_checks():
    checked = (ROOT / "tests/project/interface/typed_program.py").read_text()
    assert example("classes/class-seats").strip() in checked.replace("  # noqa: RUF012", "")


@pytest.mark.slow
def test_service_refuses_expires_deploys_and_reports_an_outage(tmp_path):
    (tmp_path / "seat_service.py").write_text(next_version())
    with contextlib.ExitStack() as stack:
        ports = stack.enter_context(Ports())
        members = ",".join(f"{name}={ports.take()}" for name in "abc")
        admins = {name: ports.take() for name in "abc"}
        listeners = ",".join(map("=".join, admins.items()))
        servers = {}
        webs = {}

        def start(name, directory):
            port = ports.take().rpartition(":")[2]
            variables = environment(
                cluster="seats",
                name=name,
                members=members,
                directory=tmp_path / name,
                client=admins[name],
                others=listeners,
            )
            variables["HOLD_SECONDS"] = "0" if name == "c" else "3600"
            command = [sys.executable, "-m", "uvicorn", "seat_service:app", "--port", port]
            log = tmp_path / f"{port}.log"
            process = Process([*command, "--app-dir", str(directory)], log, env=variables)
            servers[name], webs[name] = stack.enter_context(process), Client(int(port))

        def stop(name):
            servers[name].terminate()
            servers[name].wait(PATIENCE)

        def served(name, *request):
            def attempt():
                with contextlib.suppress(OSError):
                    response = webs[name](*request)
                    return response[0] != 503 and response

            return until(attempt)

        for name, directory in zip("abc", (tmp_path, tmp_path, EXAMPLES), strict=True):
            start(name, directory)
        until(lambda: fetch(f"http://{admins['a']}/readyz"))
        assert served("a", "PUT", "/holds/12/ada")[0] == 200
        assert served("c", "PUT", "/holds/12/bob") == (409, {"error": "seat 12 is taken"})
        assert served("c", "PUT", "/tickets/12/ada") == (200, {"customer": "ada", "expires": None})
        until(
            lambda: any("ticket for seat 12 to 'ada'" in each.logged() for each in servers.values())
        )
        assert served("c", "PUT", "/holds/13/bob")[0] == 200
        until(lambda: served("c", "GET", "/seats/13") == (200, {"customer": None}))

        options = ["--state", "seat_service:Seats", "--previous", EXAMPLES]
        output = python("-m", "clusterconsensus", "replay", "c", *options, cwd=tmp_path)
        assert "never called:  cancel\n" in output
        assert webs["a"]("DELETE", "/seats/12")[0] == 503
        stop("c")
        start("c", tmp_path)
        assert served("a", "DELETE", "/seats/12")[0] == 200
        assert served("c", "GET", "/seats/12") == (200, {"customer": None})
        assert served("b", "GET", "/seats/12")[0] == 200
        status = python("-m", "clusterconsensus", "status", "--address", admins["a"], cwd=tmp_path)
        assert "did not answer" not in status

        stop("a")
        stop("b")
        assert webs["c"]("PUT", "/holds/14/ada")[0] == 503


@pytest.mark.slow
@needs_browser
def test_browser_follows_a_seat_through_an_expiry_and_a_restart(tmp_path):
    def server(hold_seconds):
        variables = environment(cluster="seats", directory=tmp_path / "data")
        variables["HOLD_SECONDS"] = hold_seconds
        command = [sys.executable, "-m", "uvicorn", "seat_service:app", "--port", port]
        command += ["--app-dir", str(EXAMPLES), "--timeout-graceful-shutdown", "1"]
        return Process(command, tmp_path / f"{hold_seconds}.log", env=variables)

    async def put(path):
        await asyncio.to_thread(until, lambda: fetch(f"http://{address}/seats/12"))
        assert Client(int(port))("PUT", path)[0] == 200

    async def main():
        async with browser(tmp_path / "profile") as page:
            with server("2") as first:
                await put("/holds/1/bob")
                await page.open(f"http://{address}/seats/12/page")
                await until_shown(page, "h1", "Seat 12: free")
                await put("/holds/12/%3Cb%3Eada")
                await until_shown(page, "h1", "Seat 12: <b>ada")
                await until_shown(page, "h1", "Seat 12: free")
                first.terminate()
                first.wait(PATIENCE)
            with server("3600"):
                await put("/holds/12/bob")
                await until_shown(page, "h1", "Seat 12: bob")

    with Ports() as ports:
        address = ports.take()
        port = address.rpartition(":")[2]
        asyncio.run(main())


@pytest.mark.slow
def test_server_exits_when_an_error_stops_its_member(tmp_path):
    program = example("service/program").replace(
        "return list(self.expiring(at_most=now))", "raise StateFailedError('the disk is gone')"
    )
    (tmp_path / "broken.py").write_text(f"from clusterconsensus import StateFailedError\n{program}")
    variables = environment(cluster="seats", directory=tmp_path / "data")
    command = [sys.executable, "-m", "uvicorn", "broken:app", "--port", "0"]
    done = run_process(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode != 0
    assert "StateFailedError: the disk is gone" in done.stderr
