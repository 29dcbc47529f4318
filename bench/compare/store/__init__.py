"""Compares the store with etcd on the operations that applications wait for.

Every variant has three members and three application processes, one for each member
(``deployments``). An embedded member runs inside its application. The applications (``child``)
execute the same ``scenarios`` through an interface that hides the client library (``backends``).
"""
