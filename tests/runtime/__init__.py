"""Unit tests of the runtime, the layer between the consensus core and the public API."""
