"""Fuzzing of every decoder of external input.

``mutating`` derives corrupt inputs from valid ones, and ``targets`` lists the decoders.
``test_decoders`` tries a few hundred inputs in every run, ``python -m tests.system.fuzz`` tries any
number, and ``test_live_member`` sends them to running members.
"""
