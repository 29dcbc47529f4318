"""Tests of the public ``Participant`` API, with real TCP and real directories."""
