"""The processes of a worker, for ``clusterconsensus worker`` and Django's command. Not public.

``process`` is the life of a process that runs jobs, and ``reloading`` restarts it. With
``--processes``, ``pool_parent`` runs each ``pool_child`` below a ``pool_keeper``, and ``tick_load``
decides how many run the schedules. With threads that stop at their limits, ``threads_parent``
replaces its one ``threads_child`` when a job hangs.

A *job* handles one entry of a queue, or one *tick*: a due run of a schedule. Its *claim* reserves
that work in the store, and expires unless the job's process renews it. After that process has died,
another one *settles* the claim: it counts a failed try, or releases the work.

A parent outlives an upgrade of its installation, and then starts children of another version. So
it starts them only by the user's command line, and its messages and variables stay compatible.
"""
