"""What a platform must do for the steps of ``life``."""

import os
from abc import ABC, abstractmethod

from tests.system.deployments.commands import run

SMALL_DISK_SIZE = "size=1g"


class Platform(ABC):
    """A cluster of three members, and web servers with job workers that use it."""

    name: str
    members: list[str]
    servers: dict[str, str]
    """The web servers' addresses by name. The first one outlives the other two members."""
    has_jobs = True
    small_disk: os.PathLike
    """The tmpfs that holds the third member's directory."""

    @abstractmethod
    def start(self):
        """Install and start everything, as the manual says."""

    @abstractmethod
    def shell(self, member, script):
        """Run commands of the runbook in the prepared shell of a member; return their output."""

    @abstractmethod
    def address(self, member):
        """Return a member's address in the member list."""

    @abstractmethod
    def deploy(self, life):
        """Restart the members in turn, each during a long job."""

    @abstractmethod
    def kill_repeatedly(self, member):
        """Kill a member's programs, and let the platform restart them."""

    @abstractmethod
    def restart_all(self):
        """Reboot or delete all members at once."""

    @abstractmethod
    def switch_off(self, member):
        """Make a member unreachable without warning. It keeps its disk."""

    @abstractmethod
    def lose(self, member):
        """End a member, and destroy its disk."""

    @abstractmethod
    def switch_on(self, member):
        """Let a member run again after ``switch_off`` or ``lose``."""

    @abstractmethod
    def expire_certificates(self):
        """Restart all members with expired certificates."""

    @abstractmethod
    def renew_certificates(self, steps):
        """Take the runbook's steps 2 and 3 for expired certificates."""

    @abstractmethod
    def back_up(self):
        """Save ``~/backup.snap`` in the first member's shell, with the documented command."""

    @abstractmethod
    def logs(self):
        """Return all logs, for a run that has failed."""

    def check_while_a_member_is_empty(self, member):  # noqa: B027
        """Check what is special to the platform while a member awaits its readmission."""

    def make_mistake(self):
        """Change the data in a way that the restore must undo."""
        self.shell(self.members[0], "clusterconsensus kv put mistake yes")

    def check_mistake_is_gone(self):
        self.shell(self.members[0], "clusterconsensus kv get mistake  # exits with 1")

    def further_steps(self, life):
        """Return the planned steps that only this platform has."""
        return []

    def resize_small_disk(self, *, is_full):
        """Shrink the third member's volume to what it uses, or enlarge it again."""
        usage = os.statvfs(self.small_disk)
        used = (usage.f_blocks - usage.f_bfree) * usage.f_frsize
        size = f"size={used + 2**20}" if is_full else SMALL_DISK_SIZE
        run("mount", "-o", f"remount,{size}", self.small_disk)
