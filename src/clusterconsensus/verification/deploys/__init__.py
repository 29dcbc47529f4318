"""Simulated deploys of a ``Machine``, with rollbacks and crashes at random disk operations.

The main simulator wraps each state machine and runs one version of it, which bypasses the replay
check, the deploy gate, sliced snapshots and repairs. Here, unwrapped participants run on the same
simulated disks and network. ``versions`` has the classes, ``process`` one run of a member,
``deployment`` the cluster and its checks, and ``scenarios`` what operators do to it.
"""
