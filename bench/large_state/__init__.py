"""Pauses, memory and restart times of members that hold much data."""
