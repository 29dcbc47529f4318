"""Tests of the admin listener and its page."""
