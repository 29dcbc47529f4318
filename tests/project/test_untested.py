"""The list of functions that no test enters."""

import signal
import sys

from tests.harness.commands import run_process
from tools.untested.__main__ import functions, recording

MODULE = '''
import functools, os, signal

def declared():
    """Has no code."""

@functools.cache
def decorated():
    def never_called():
        return 1

async def never_awaited():
    return 2

def killed():
    os.kill(os.getpid(), signal.SIGKILL)
'''
PROGRAM = "import site; site.addsitedir('.'); import sample; sample.decorated(); sample.killed()"


def test_functions_of_a_killed_process_count_as_entered(tmp_path):
    (tmp_path / "sample.py").write_text(MODULE)
    with recording(tmp_path, tmp_path) as log:
        status = run_process([sys.executable, "-S", "-c", PROGRAM], cwd=tmp_path).returncode
        entered = log.read_text().splitlines()
    assert status == -signal.SIGKILL
    missed = [key for key in functions(tmp_path) if key not in entered]
    assert missed == ["sample.py:9:never_called", "sample.py:12:never_awaited"]
    assert not list(tmp_path.glob("*.pth"))
