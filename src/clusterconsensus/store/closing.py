"""Support of ``async with`` for watches."""

from abc import ABC, abstractmethod
from typing import Self


class AsyncClosing(ABC):
    """An object that is closed at the end of its ``async with`` block."""

    @abstractmethod
    async def aclose(self) -> None:
        """Close the object. Idempotent."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *details: object) -> None:
        await self.aclose()
