"""Runs the package under imitations of other operating systems."""
