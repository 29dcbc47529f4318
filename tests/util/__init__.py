"""Tests of the small modules in ``util``."""
