"""Comparisons with other systems, each under the same load in the same round."""
