"""The digests with which members compare their copies of a ``Machine``.

``digest`` covers the whole state, and ``sample`` a bounded part of it.
"""
