"""Runs the files of ``examples/deploy`` and the runbook under real systemd, Docker and Kubernetes.

``make hosts`` starts it. ``docs/internals/testing.md`` says what runs, and how it differs from
production.
"""
