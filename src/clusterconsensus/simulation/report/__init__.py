"""Reporting a run: its trace hash, its recording, and an HTML page that visualizes it.

``trace`` hashes events and passes them to ``recording``. ``report`` combines a recording with
``page`` and ``explanations`` into one self-contained file.
"""
