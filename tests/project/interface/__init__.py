"""Backward compatibility tests for the released interface."""
