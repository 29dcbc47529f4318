"""Tests of the consensus core, without I/O."""
