"""The store and the jobs, for ``clusterconsensus worker shop.jobs``."""

from clusterconsensus.jobs import Jobs
from clusterconsensus.sync import Store

from . import config, work

jobs = Jobs(Store.from_env())
ship = jobs.queue("orders", ttl=config.JOB_TTL_SECONDS)(work.ship)
jobs.schedule("report", every=config.TICK_SECONDS)(work.report)
