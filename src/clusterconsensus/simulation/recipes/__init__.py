"""Programs that use a store's recipes on simulated machines, and what they must never see.

``actors`` runs the programs, ``locks`` judges what is held by one after the other, ``others``
judges what is counted, queued and watched. Each recipe is a workload of ``simulate``.
"""
