"""HTTP requests to an admin listener."""

from typing import Any

import aiohttp


async def get(address: str | None, path: str, **options: Any) -> tuple[int, str]:
    """The status and the text of a response."""
    async with (
        aiohttp.ClientSession() as session,
        session.get(f"http://{address}/{path}", **options) as response,
    ):
        return response.status, await response.text()
