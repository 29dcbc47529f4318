"""Workloads that use a store's recipes under faults, and check their safety and liveness.

``processes`` runs the real embedded store on every member, and the real ``StoreClient`` on separate
client hosts. ``actors`` runs programs in those processes and checks their leases. ``locks``,
``counter``, ``queue``, ``watch``, ``schedule``, ``mirror`` and ``expiry`` supply the programs and
checks of each recipe.

The checks rely on two sources that are independent of the code under test: ``reference`` is the
store as the committed log defines it, and ``availability`` records when each process could have
been served.
"""
