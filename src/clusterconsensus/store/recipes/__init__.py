"""The recipes of a store. Programs obtain them from its methods, such as ``store.lock(name)``."""

from clusterconsensus.store.recipes.barrier import Barrier, DoubleBarrier
from clusterconsensus.store.recipes.cache import Cache
from clusterconsensus.store.recipes.contenders import Contender
from clusterconsensus.store.recipes.counter import Counter
from clusterconsensus.store.recipes.dead_letters import DeadLetter
from clusterconsensus.store.recipes.election import Election, Term
from clusterconsensus.store.recipes.group import Group, Presence
from clusterconsensus.store.recipes.lock import BaseLock, Lock, ReadLock, Semaphore, WriteLock
from clusterconsensus.store.recipes.map import Map, MapChange
from clusterconsensus.store.recipes.mirror import Mirror
from clusterconsensus.store.recipes.queue import Entry, Queue, QueueClaim
from clusterconsensus.store.recipes.schedule import Schedule
from clusterconsensus.store.recipes.tick_claimer import Tick

__all__ = [
    "Barrier",
    "BaseLock",
    "Cache",
    "Contender",
    "Counter",
    "DeadLetter",
    "DoubleBarrier",
    "Election",
    "Entry",
    "Group",
    "Lock",
    "Map",
    "MapChange",
    "Mirror",
    "Presence",
    "Queue",
    "QueueClaim",
    "ReadLock",
    "Schedule",
    "Semaphore",
    "Term",
    "Tick",
    "WriteLock",
]
