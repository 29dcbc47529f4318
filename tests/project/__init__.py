"""Tests of the repository itself: its interface, imports, layout, packaging, CI and tools."""
