"""Running one seed or many, and shrinking a failing one.

``seeds`` runs one seed and ends with ``final_checks``. ``runner`` runs many, optionally in a
``worker_pool``. ``shrinking`` reduces a failing plan.
"""
