"""Tests of a member that the workers of one host share."""
