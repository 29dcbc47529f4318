"""Drives the core on a real machine, or in a simulator.

**One change, from call to result**: ``requests.submits`` gives it a number and sends it to whoever
leads; ``driver`` takes its turns: it steps the core with all that has arrived, and performs the
effects; ``journal_writer`` makes entries durable; ``apply_loop`` has the ``applier`` apply what is
chosen, and tells ``submits`` the outcome.

**Packages**: ``requests`` are what the application and clients wait for, ``membership`` is who
belongs to the cluster and who leads it, ``snapshots`` are taken, sent and restored, and
``monitors`` look for what a member should be told of.

**Around it**: ``startup`` makes a running member from a directory, ``host`` is how its parts see
it, ``messenger`` and ``envelope`` are its way to the others, ``environment`` and ``worker`` its way
to the machine, ``events``, ``logger`` and ``status`` what it tells.
"""
