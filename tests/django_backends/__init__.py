"""Tests of the backends for Django's cache, sessions and tasks."""
