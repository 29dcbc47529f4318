"""Measures how hundreds of clients with TLS recover from a fault, beside those of etcd.

The members (``deployments``) have a fraction of a core (``throttle``). One process (``child``) has
all clients, behind an interface that hides their library (``backends``). The ``scenarios`` disturb
the master, and measure what a client costs the members.
"""
