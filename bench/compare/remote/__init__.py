"""Compares remote clients of three ``serve`` members with those of durable Valkey and of etcd.

Each system runs with and without TLS (``deployments``). The clients (``child``) execute the same
``scenarios`` through an interface that hides their library (``backends``).
"""
