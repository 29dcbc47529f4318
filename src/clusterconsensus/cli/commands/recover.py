"""``clusterconsensus recover``: create a new cluster after the majority was lost permanently."""

import argparse
import sys

import msgspec

from clusterconsensus.cli.backup_common import (
    DONE,
    Rows,
    format_time,
    new_cluster_rows,
    new_id,
    new_member,
    print_report,
    run_reporting_errors,
    token_jump,
    warn_if_owners_differ,
    warn_if_quarantined,
)
from clusterconsensus.cli.backup_files import reporting_files
from clusterconsensus.storage import disaster_recovery

NOT_ACCEPTED = 3


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    return run_reporting_errors(_recover, options)


def _recover(options: argparse.Namespace) -> int:
    cluster, member = new_member(options)
    with reporting_files() as files:
        found = disaster_recovery.survey(files, options.directory)
    warn_if_quarantined(found.directory, found.snapshot_seq)
    if not options.json:
        print_report(options, None, f"{found.directory}: recoverable data", _survey_rows(found))
    if not options.accept_loss:
        if options.json:
            sys.stdout.write(msgspec.json.encode({"survey": found, "made": None}).decode() + "\n")
        sys.stderr.write(
            "clusterconsensus: nothing was done: --accept-loss is needed, because changes may be "
            "lost permanently\n"
        )
        return NOT_ACCEPTED
    with reporting_files() as files:
        made = disaster_recovery.recover(
            files,
            options.directory,
            options.target,
            cluster=cluster,
            member=member,
            cluster_id=new_id(),
            disk_id=new_id(),
            jump=token_jump(options),
        )
    if options.json:
        sys.stdout.write(msgspec.json.encode({"survey": found, "made": made}).decode() + "\n")
    else:
        rows = new_cluster_rows(made) + _source_row(made, found.directory)
        print_report(options, None, f"{made.directory}: created", rows)
        print("Never start the retired members on their old directories again.")
    warn_if_owners_differ(made.directory)
    return DONE


def _source_row(made: disaster_recovery.Rebuilt, source: str) -> Rows:
    """Report whether the old directory was marked as retired."""
    if made.source_given_up:
        return [("old directory", f"{source}: retired; no member can start on it")]
    return [
        (
            "old directory",
            f"{source}: read-only, so it could not be marked as retired; "
            "make sure that no member starts on it",
        )
    ]


def _survey_rows(found: disaster_recovery.RecoveryReport) -> Rows:
    after_snapshot = found.last_seq - found.snapshot_seq
    whole = f"a snapshot up to {found.snapshot_seq}, and " if found.snapshot_seq else ""
    rows = [
        ("member", f"{found.member_id} of cluster {found.cluster} ({found.cluster_id or 'no id'})"),
        ("recovered", f"up to {found.last_seq}: {whole}{after_snapshot:,} entries"),
        ("known to be committed", f"up to {found.known_seq}"),
    ]
    if found.unknown:
        entries = (
            f"entry {found.last_seq} was committed; it is kept"
            if found.unknown == 1
            else f"the {found.unknown:,} entries {found.known_seq + 1} to {found.last_seq} were "
            "committed; they are kept"
        )
        rows.append(("not known", f"whether {entries}"))
    if found.missing_seq:
        rows.append(
            ("lost", f"{found.last_seq + 1} to {found.missing_seq}, which were committed, and more")
        )
    if found.recovering:
        rows.append(
            (
                "doubtful",
                "this member had not finished repairing a corrupt log, so changes that were "
                "acknowledged may be missing anywhere after its snapshot",
            )
        )
    if found.was_given_up:
        rows.append(("recovered before", "make sure that the earlier recovered cluster is gone"))
    rows += [("damaged", damage) for damage in found.damage]
    rows += [
        ("newest change", f"{format_time(found.time)}; later changes are lost"),
        ("members", ", ".join(found.given_up)),
    ]
    return rows
