"""Tests of the gRPC transport and its client API."""
