"""Keeps the copies of the state equal while members run different code.

``replay`` checks a changed program against the log before it serves. ``repair`` compares the copies
of running members, and replaces one that differs. The driver uses both through ``reconciler``.
``drain`` preserves the acknowledged results when a member closes. ``deploy_gate`` keeps calls out
of the log that a majority could not apply.
"""
