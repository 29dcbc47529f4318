"""Tests of the HTTP transport, its listener and its client."""
