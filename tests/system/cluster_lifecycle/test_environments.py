"""Real programs in unusual or changing process environments."""

import os
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.namespaces import has_namespaces
from tests.system.cluster_lifecycle.single_member import BEGINNING, run


@pytest.mark.slow
def test_relative_data_directory_survives_chdir(tmp_path: Path) -> None:
    """A daemon changes to ``/``, where the same relative path names another directory."""
    for name in ("home", "other"):
        (tmp_path / name / "data").mkdir(parents=True)
    program = """
import logging
logging.getLogger("clusterconsensus").addFilter(lambda record: "relative" not in record.msg)
async def main():
    async with make() as a:
        await a.init_master()
        os.chdir(sys.argv[2])
        for _ in range(20):
            acknowledged = await a.submit("x" * 8000)
    os.chdir(sys.argv[3])
    async with make() as a:
        print(acknowledged, a.state.n)
asyncio.run(main())
"""
    home, other = tmp_path / "home", tmp_path / "other"
    assert run(program, "data", other, home, cwd=home) == ["20 20"]
    assert os.listdir(other / "data") == []


@pytest.mark.slow
def test_member_recovers_from_temporary_file_descriptor_exhaustion(tmp_path: Path) -> None:
    program = """
import resource
logging.disable()
async def main():
    async with make() as a:
        stream = a.events()
        await a.init_master()
        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 4096))
        taken = []
        try:
            while True:
                taken.append(os.open("/dev/null", os.O_RDONLY))
        except OSError:
            pass
        one = asyncio.ensure_future(a.submit("x" * 60000))
        other = asyncio.ensure_future(a.submit("x" * 60000))
        async for event in stream:
            if isinstance(event, Trouble):
                print(event.code, a.status().out_of_files, a.status().disk_full)
                break
        for each in taken:
            os.close(each)
        print(sorted([await one, await other]), a.status().out_of_files)
asyncio.run(main())
"""
    assert run(program, tmp_path / "a") == ["out_of_files True False", "[1, 2] False"]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="needs another user")
def test_member_starts_under_execute_only_parent_directory() -> None:
    """As for a service that owns only its data directory."""
    program = """
import encodings.idna  # the other user may not read where Python is
async def main():
    async with make():
        print("started")
os.setgid(65534)
os.setuid(65534)
asyncio.run(main())
"""
    with tempfile.TemporaryDirectory() as parent:
        os.chmod(parent, 0o711)
        data = Path(parent, "data")
        data.mkdir()
        os.chown(data, 65534, 65534)
        assert run(program, data) == ["started"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Participant", "sync.Participant"])
def test_gevent_patched_threads_are_rejected(tmp_path: Path, kind: str) -> None:
    """What ``gunicorn -k gevent`` does before it loads an application."""
    pytest.importorskip("gevent")
    program = """
from clusterconsensus import sync
async def main():
    await make().start()
try:
    make(kind=sync.Participant).start() if "sync" in sys.argv[2] else asyncio.run(main())
except UnsupportedError as error:
    print(error)
"""
    patched = "from gevent import monkey; monkey.patch_all()\n"
    [said] = run(program, tmp_path / "a", kind, beginning=patched + BEGINNING)
    assert said.startswith("gevent has replaced the threads of this program")
    assert "gunicorn -k gthread" in said
    assert 'shared="process"' in said


@pytest.mark.slow
def test_directory_in_use_by_same_process_suggests_notebook_rerun(tmp_path: Path) -> None:
    program = """
async def main():
    async with make():
        try:
            await make().start()
        except DirectoryInUseError as error:
            print(error)
asyncio.run(main())
"""
    [said] = run(program, tmp_path / "a")
    assert "in use by process " in said
    assert "which is the current process: another Participant in this program has it" in said
    assert "because a notebook cell ran twice" in said


@pytest.mark.slow
@pytest.mark.skipif(not has_namespaces(), reason="needs Linux and root")
@pytest.mark.parametrize("handles", [False, True])
def test_pid_1_without_sigterm_handler_logs_warning(tmp_path: Path, handles: bool) -> None:
    program = """
import signal
from clusterconsensus.runtime.monitors import signal_monitor
signal_monitor.LOOK_AFTER_SECONDS = 0.01
logging.basicConfig(stream=sys.stdout, format="%(message)s")
async def main():
    async with make() as a:
        if sys.argv[2] == "True":
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print)
        await asyncio.sleep(0.02)  # the look is due before
        print(os.getpid())
asyncio.run(main())
"""
    contained = ["unshare", "--pid", "--fork", "--mount-proc"]
    said = run(program, tmp_path / "a", handles, before=contained)
    assert said[-1] == "1"
    assert len(said) == (1 if handles else 2)
    assert handles or "is process 1 of its container and has no handler for SIGTERM" in said[0]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32" or os.geteuid() != 0, reason="needs another user")
def test_backup_without_permission_suggests_running_as_owner() -> None:
    program = """
import contextlib, io
from clusterconsensus.cli import main
async def found():
    async with make() as a:
        await a.init_master()
asyncio.run(found())
# Import everything first: the other user may be unable to read Python or the checkout.
with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
    main(["snapshot", "save", sys.argv[1], sys.argv[1] + ".first"])
sys.stderr = sys.stdout
os.setgid(65534)
os.setuid(65534)
print(main(["snapshot", "save", sys.argv[1], sys.argv[1] + ".snap"]))
"""
    with tempfile.TemporaryDirectory() as parent:
        os.chmod(parent, 0o755)
        said, status = run(program, Path(parent, "data"))
    assert "data cannot be read: [Errno 13] Permission denied" in said
    assert said.endswith("run this as the user who owns the directory")
    assert status == "2"
