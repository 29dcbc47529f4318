"""Who belongs to the cluster, and who leads it, as far as this member knows.

``tracker`` and ``leadership`` follow the core. The others are for a member that was given a list of
members: ``initial_members`` asks at the addresses on it, ``bootstrap`` forms the cluster, and
``relocation``
finds members that have moved.
"""
