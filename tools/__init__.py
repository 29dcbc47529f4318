"""Programs for contributors. The tests of these programs are in ``tests/project``."""
