"""The checks that keep the copies of a ``Machine`` equal.

``ownership`` refuses changes outside a call, and ``forbidden_calls`` detects nondeterminism.
"""
