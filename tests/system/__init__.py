"""Tests of the whole product, with real processes, networks and deployments."""
