"""Tests of the broker, the result backend and the schedulers for Celery."""
