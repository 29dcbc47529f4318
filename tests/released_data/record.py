"""Adds the archive of each release in ``RECORDED`` that has none. It needs the git history.

python -m tests.released_data.record
"""

import signal
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.harness.commands import run_process
from tests.harness.processes import ROOT
from tests.system.cluster_lifecycle.children import with_source
from tests.system.cluster_lifecycle.releases import ALL_RELEASES, Release, unpack

RECORDED = dict(enumerate(ALL_RELEASES, 2)) | {
    17: Release(10, "b16ba6d7"),
    18: Release(11, "67ca8456"),
}
"""The source that wrote each minor's archive. From 0.17.0 on, a release contains its own archive,
so that source is the commit that set the version."""

COMMITS = {minor: release.commit for minor, release in RECORDED.items()}


def archive_of(minor):
    return Path(__file__).parent / "archives" / f"{minor:02}-{COMMITS[minor]}.tar.xz"


def _without_owner(member):
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def record(minor, scratch):
    source = unpack(COMMITS[minor], scratch)
    folder = scratch / "data"
    folder.mkdir()
    # This hides the installed entry points, whose modules the release may lack.
    (metadata := source / "clusterconsensus-0.dist-info").mkdir()
    (metadata / "METADATA").write_text("Name: clusterconsensus\nVersion: 0\n")
    command = [sys.executable, "-m", "tests.released_data.writer", str(folder), str(minor)]
    (scratch / "tests").symlink_to(ROOT / "tests")  # stored tracebacks then name no checkout
    if run_process(command, cwd=scratch, env=with_source(source)).returncode != -signal.SIGKILL:
        sys.exit(f"failed to record the data of {COMMITS[minor]}")
    with tarfile.open(archive_of(minor), "w:xz") as archive:
        for cluster in sorted(folder.iterdir()):
            archive.add(cluster, cluster.name, filter=_without_owner)


if __name__ == "__main__":
    for minor in COMMITS:
        if not archive_of(minor).exists():
            with tempfile.TemporaryDirectory() as scratch:
                record(minor, Path(scratch))
            print(f"wrote {archive_of(minor)}")
