"""The master's run of a class's calls, before it logs them.

``executor`` decides when requests run, ``fork`` runs them, and ``slow_calls`` reports those that
take long. ``runtime.records`` is what members apply.
"""
