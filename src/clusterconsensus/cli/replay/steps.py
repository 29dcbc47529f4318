"""The steps of a replay, in their order."""

import os
import tempfile

from clusterconsensus.cli.backup_files import ReportingFiles
from clusterconsensus.cli.replay.comparison import Comparison, ExactComparison, SampleComparison
from clusterconsensus.cli.replay.duties import DutyCheck
from clusterconsensus.cli.replay.pair import Edit
from clusterconsensus.cli.replay.report import SAVED_STATE, Difference, Report
from clusterconsensus.cli.replay.source import Source, copy_source
from clusterconsensus.errors import SettingsError
from clusterconsensus.storage.offline import MemberDirectory


def replay(origin: str, edit: Edit) -> Report:
    """Compare the calls that a starting member replays, then all calls, and try the new version.

    Raises:
        SettingsError: the code cannot be used.
        SnapshotError, StorageError: the input cannot be used.
    """
    files = ReportingFiles(edit.display)
    with tempfile.TemporaryDirectory(prefix="clusterconsensus-") as scratch:
        oldest = copy_source(files, origin, os.path.join(scratch, "oldest"))
        newest = oldest
        if oldest.snapshot_seq < oldest.newest_snapshot_seq:
            path = os.path.join(scratch, "newest")
            newest = copy_source(files, origin, path, oldest.newest_snapshot_seq)
        comparison = _compare_exactly(edit, newest)
        if not comparison.report.difference:
            comparison = _compare_samples(edit, origin, oldest, comparison)
        comparison.try_views()
        duties = DutyCheck(edit, comparison, newest)
        duties.check_deploy()
        comparison.try_new_version()
        duties.check_new_version()
    report = comparison.report
    if not oldest.calls and files.is_directory(origin):
        report.lacks_journal = not MemberDirectory(files, origin).has_journal
    return report


def _compare_exactly(edit: Edit, newest: Source) -> Comparison:
    exact = ExactComparison(edit, newest)
    exact.run()
    if fatal := exact.scanner.previous_fatal:
        raise SettingsError(
            "--previous must be the code that the member runs, but it failed to replay the "
            f"data: it {fatal.outcome}"
        )
    oldest_version = exact.loaded[1].oldest_version
    if exact.scanner.obstacle and newest.first_version < oldest_version <= newest.version:
        _ask_for_snapshot(exact.report, newest, oldest_version)
    return exact


def _ask_for_snapshot(report: Report, newest: Source, oldest_version: int) -> None:
    """Report that a supported version is in force, but the member's snapshot is older."""
    found = f"the data is of version {newest.first_version}"
    outcome = f"has oldest_version={oldest_version}, but {found}"
    report.difference = Difference(newest.snapshot_seq, "", SAVED_STATE, "loads", outcome)
    report.remedy = (
        f"Version {newest.version} is in force, but this member has taken no snapshot since. Take "
        "one on every member, as with 'clusterconsensus snapshot save --address MEMBER FILE'."
    )


def _compare_samples(edit: Edit, origin: str, oldest: Source, exact: Comparison) -> Comparison:
    """Return the comparison from the oldest snapshot that both versions can use."""
    newest = exact.source
    while oldest.snapshot_seq < newest.snapshot_seq:
        samples = SampleComparison(edit, oldest, newest)
        samples.run()
        obstacle = samples.scanner.obstacle
        # A call that stops only the current code may recur, unless newer calls follow.
        if obstacle is None or (
            obstacle.call and not (samples.scanner.previous_fatal or newest.calls)
        ):
            samples.report.skipped = samples.report.skipped or exact.report.skipped
            return samples
        # The next pass begins at a later snapshot, so this loop ends.
        exact.report.skipped = obstacle.summary
        seq = max(obstacle.seq, oldest.snapshot_seq + 1)
        oldest = copy_source(ReportingFiles(edit.display), origin, oldest.path, seq)
    return exact
