"""The data model of a store: requests, results, errors, limits and the recipes' key layout.

This code runs anywhere, so it holds only plain data and functions of that data.
"""
