"""Verifies that a changed program replays the log as its predecessor applied it."""
