"""Tasks: calls of a function with an id and a result, for ``Jobs.task`` and for Django.

Both share ``records``, which keeps the state of each task in the store, and ``execution``, which
runs its tries. Those serve both blocking and async stores, as ``store_calls`` explains.
``listing`` finds the tasks of both by their status.

The other modules are only for ``Jobs.task``. ``task`` and ``result`` have its public classes,
``signature`` converts arguments, ``registered`` runs the functions, and ``running`` is what a
function sees of its task. ``subtask_wait`` warns of a task that waits for another in vain.
"""
