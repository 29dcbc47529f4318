"""Monitors that report operational problems in a member's log and status.

``quorum_monitor``: unreachable members. ``name_conflict_monitor``: another cluster with the same
name. ``certificate_monitor``: an expired certificate. ``loop_monitor``: a blocked event loop.
``signal_monitor``: a missing SIGTERM handler. ``transfer_monitor``: the progress of snapshot
transfers. ``determinism_monitor``: a method that reads a clock or draws a random number.
"""
