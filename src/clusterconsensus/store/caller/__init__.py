"""The code that runs in the calling process, whether or not that process is a member.

It knows the store only through the requests and results of ``model``. ``connection`` declares the
primitives, ``key_store`` builds the key operations on them, and ``acquisition`` and ``keeper``
manage leases. ``store.client`` implements the primitives over HTTP.
"""
