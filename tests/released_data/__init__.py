"""Directories and backups that each release has written, and the programs that write them."""
