"""What a member watches, and tells in its log and its status.

``quorum_monitor``: who is missing. ``name_conflict_monitor``: another cluster of the same name.
``certificate_monitor``: an expired certificate. ``loop_monitor``: what holds up the event loop.
``signal_monitor``: SIGTERM that nobody hears. ``scrubber``: what is damaged on the disk.
``histograms``: how long things take.
"""
