"""Tests of metrics, alerts, traces and health checks."""
