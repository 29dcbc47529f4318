"""Tests of the verification tools."""
