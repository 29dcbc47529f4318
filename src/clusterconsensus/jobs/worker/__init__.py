"""The processes of a worker, for ``clusterconsensus worker`` and Django's command. Not public.

``process`` is the life of a process that runs jobs, and ``reloading`` restarts it. With
``--processes``, ``pool_parent`` runs each ``pool_child`` below a ``pool_keeper``, and ``tick_load``
decides how many run the schedules. With threads that stop at their limits, ``threads_parent``
replaces its one ``threads_child`` when a job hangs.

A parent outlives an upgrade of its installation, and then starts children of another version. So
it starts them only by the user's command line, and its messages and variables stay compatible.
"""
