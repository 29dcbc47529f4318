"""The argument types of the options that both worker commands have."""

from clusterconsensus.command_line.values import duration_between, whole_number

processes = whole_number(1, 256)
threads = whole_number(1, 1000)
max_jobs = whole_number(1, 10**9)
grace = duration_between(0, 7 * 86400)
