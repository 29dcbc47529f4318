"""The benchmark: ``python -m bench`` or ``make bench``.

Absolute numbers depend mostly on the machine. Each round therefore measures the library together
with its references. It compares the **store** (``store/``) with etcd, the blocking store of **web**
workers (``web/``) with Redis, and the **Django** backends (``django/``) with PostgreSQL and RQ. It
compares **tasks** (``tasks/``) with Celery, **Celery** on the store (``brokers/``) with Celery on
RabbitMQ, and job **workers** (``workers.py``) with processes, threads and RQ. Then it measures the
engine:

1. **limits** (``limits.py``): the best that this disk, loopback interface and interpreter can do,
   which is an upper bound for any Python library.
2. **clusterconsensus** (``ours.py``): three processes, durable writes, real sockets.
3. **PySyncObj** (``theirs.py``): the same workload, with the best settings that we found. It never
   syncs its journal, so a power failure can lose acknowledged writes. That favours it, as the
   report notes.

A later stage measures the idle cost of **many** clusters in three processes (``many.py``), and
another the pauses of a **large** ``Machine`` (``large.py``). The next compares the longest call
during a **snapshot** with PySyncObj's (``snapshot_pause/``). The last one measures the **pauses**
and the memory of a large store, beside those of an earlier release (``pauses.py``).

The report has the minimum, median and maximum of each figure. Ratios are computed within a round,
so a temporary slowdown affects both sides.

With ``--sync-delay-ms``, the web and Django stages run on a simulated disk (``slow_disk.py``).

``processes.py`` controls child processes, ``workload.py`` generates load, ``figures.py`` collects
results, and ``report.py`` formats them: JSON on stdout, tables on stderr.
"""
