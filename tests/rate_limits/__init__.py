"""Tests of the storages for the package ``limits``."""
