"""Simulated clusters of a class whose calls run once, on the master (O1 to O6).

``classes`` has the versions of that class, ``workload`` calls and checks it, and ``seeds`` runs it.
"""
