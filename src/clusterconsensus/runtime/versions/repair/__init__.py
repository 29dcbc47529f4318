"""Detection and repair of copies of the state that differ between members.

``digester`` makes a ``summary`` of the local copy at a given sequence, and ``comparison`` compares
the summaries across the cluster. ``repairer`` takes a quarantined member through its repair. The
core decides which copy is wrong (``consensus.divergence``), and sends the snapshot.
"""
