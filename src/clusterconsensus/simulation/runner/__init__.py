"""Running seeds: one from beginning to end, many of them, and a failing one made smaller.

``seeds`` (one) with ``final_checks`` (what is judged in the end), ``runner`` with ``worker_pool``
(many, over
processes), ``shrinking``.
"""
