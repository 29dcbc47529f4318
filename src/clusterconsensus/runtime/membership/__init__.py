"""This member's view of the cluster's membership and leadership.

``tracker`` and ``leadership`` follow the core. With an initial member list, ``initial_members``
probes the listed addresses, ``bootstrap`` forms the cluster, and ``relocation`` finds members that
have moved. ``split_guard`` protects against an accidentally bootstrapped second cluster.
"""
