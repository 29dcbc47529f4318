"""Tests of a store's external client."""
