"""The harness's functions for the process of a shared member."""

from tests.harness.members import has_process, member_pid, stop_member

__all__ = ["has_process", "member_pid", "stop_member"]
