"""Lets a test see a job hang without waiting for its real overtime."""

from clusterconsensus.store.running import executor


def set_overtime(monkeypatch, seconds=0.01):
    monkeypatch.setattr(executor, "OVERTIME_LIMITS", 0)
    monkeypatch.setattr(executor, "MIN_OVERTIME_SECONDS", seconds)
