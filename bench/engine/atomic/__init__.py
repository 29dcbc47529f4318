"""Measures what an atomic class costs beside a plain one."""
