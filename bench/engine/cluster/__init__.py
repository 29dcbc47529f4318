"""Throughput, latency, idle cost and outages of three members."""
