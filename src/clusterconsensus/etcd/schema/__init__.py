"""The messages of etcd's v3 API.

``make protocol`` compiles ``messages.proto`` into a descriptor set, which ``messages`` loads, and
into that module's type stubs.
"""
