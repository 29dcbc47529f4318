"""The released import path of ``clusterconsensus.store.recipes.lock``."""

from clusterconsensus.store.recipes.lock import BaseLock, Lock, ReadLock, Semaphore, WriteLock

Turn = BaseLock

__all__ = ["Lock", "ReadLock", "Semaphore", "Turn", "WriteLock"]
