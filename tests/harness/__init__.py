"""Child processes, ports and waits, for the tests, the benchmark and the tools.

It imports only the standard library: ``make bench`` and ``make rehearsal`` install no pytest.
"""
