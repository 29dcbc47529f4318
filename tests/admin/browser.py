"""Headless Chromium, driven through its DevTools protocol."""

import asyncio
import base64
import json
import os
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.harness.async_processes import async_process
from tests.harness.commands import run_process
from tests.support.patience import PATIENCE

CHROMIUM = next(
    filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), ""
)
"""The browser's path, or empty if it is not installed."""

FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
    "--remote-debugging-port=0",
)


class Page:
    """One tab."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._numbers = count(1)
        self.complaints: list[str] = []
        """The page's console errors and uncaught exceptions."""

    async def ask(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Send one DevTools command and return its result."""
        number = next(self._numbers)
        await self._socket.send_json({"id": number, "method": method, "params": parameters})
        while True:
            answer = await self._socket.receive_json()
            if answer.get("id") == number:
                assert "error" not in answer, f"{method}: {answer['error']}"
                result: dict[str, Any] = answer["result"]
                return result
            self._hear(answer)

    def _hear(self, event: dict[str, Any]) -> None:
        reported = event["params"]
        if event["method"] == "Runtime.exceptionThrown":
            details = reported["exceptionDetails"]
            said = details.get("exception", {}).get("description") or details["text"]
            self.complaints.append(said)
        elif event["method"] == "Log.entryAdded" and reported["entry"]["level"] == "error":
            self.complaints.append(
                f"{reported['entry']['text']} {reported['entry'].get('url', '')}"
            )

    async def open(self, url: str) -> None:
        """Go to a page."""
        await self.ask("Runtime.enable")
        await self.ask("Log.enable")
        await self.ask("Page.navigate", url=url)

    async def evaluate(self, expression: str) -> Any:
        """Evaluate a JavaScript expression, awaiting it if it is a promise."""
        found = await self.ask(
            "Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True
        )
        assert "exceptionDetails" not in found, found
        return found["result"].get("value")

    async def text(self, selector: str) -> str:
        """Return the visible text of the first matching element, or "" if there is none."""
        found = await self.evaluate(f"document.querySelector({selector!r})?.innerText ?? ''")
        return str(found)

    async def resize(self, width: int, height: int) -> None:
        """Show the page on a screen of this size; a narrow one is a phone's."""
        await self.ask(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 600,
        )

    async def picture(self, width: int, height: int, *, dark: bool = False) -> bytes:
        """Return a full-page PNG screenshot at this screen size."""
        await self.resize(width, height)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        await self.ask("Emulation.setEmulatedMedia", features=[scheme])
        await asyncio.sleep(1.5)  # it is drawn anew
        found = await self.ask("Page.captureScreenshot", captureBeyondViewport=True)
        return base64.b64decode(found["data"])


def install_certificates(profile: Path, authority: Path, bundle: Path, password: str) -> None:
    """Make a profile trust a CA, and send the certificate of a PKCS#12 file without a dialog."""
    database = profile / ".pki" / "nssdb"
    database.mkdir(parents=True)
    script = Path(__file__).with_name("nss_import.py")
    run_process([sys.executable, script, database, authority, bundle, password], check=True)
    rule = {"auto_select_certificate": {"*,*": {"setting": {"filters": [{}]}}}}
    (profile / "Default").mkdir()
    preferences = {"profile": {"content_settings": {"exceptions": rule}}}
    (profile / "Default" / "Preferences").write_text(json.dumps(preferences))


@asynccontextmanager
async def browser(profile: Path) -> AsyncIterator[Page]:
    """Run a browser with one empty tab for the duration of the block.

    Arguments:
        profile: A directory for its files, which is also its home.
    """
    is_root = hasattr(os, "geteuid") and os.geteuid() == 0
    sandbox = ["--no-sandbox"] if is_root else []
    command = [CHROMIUM, *FLAGS, *sandbox, f"--user-data-dir={profile}", "about:blank"]
    streams = {"stdout": asyncio.subprocess.DEVNULL, "stderr": asyncio.subprocess.PIPE}
    environment = os.environ | {"HOME": str(profile)}
    async with async_process(command, is_group=True, env=environment, **streams) as process:
        async for line in process.stderr:
            if line.startswith(b"DevTools listening on "):
                break
        port = line.decode().split(":")[2].partition("/")[0]
        reading = asyncio.create_task(process.stderr.read())
        try:
            async with aiohttp.ClientSession() as session:
                async with session.get(f"http://127.0.0.1:{port}/json") as response:
                    tabs = await response.json()
                url = next(tab["webSocketDebuggerUrl"] for tab in tabs if tab["type"] == "page")
                async with session.ws_connect(url, max_msg_size=0) as socket:
                    yield Page(socket)
        finally:
            process.terminate()
            await asyncio.wait_for(reading, PATIENCE)


needs_browser = (
    pytest.mark.needs(CHROMIUM or "chromium")
    if sys.platform == "linux"
    else pytest.mark.skip(reason="runs Linux's Chromium")
)
CUT_OFF = """
[...document.querySelectorAll("body *")]
  .filter((one) => {
    const edge = one.parentElement.closest(".card, body").getBoundingClientRect().right;
    return one.getBoundingClientRect().right > Math.min(edge, innerWidth) + 1;
  })
  .map((one) => `${one.tagName} ${one.textContent}`)
"""
"""Finds elements that overflow their card or the window."""


async def until_shown(page: Page, selector: str, *texts: str, without: str | None = None) -> str:
    """Wait until an element of the page shows the expected text."""
    deadline = asyncio.get_running_loop().time() + PATIENCE
    while True:
        shown = await page.text(selector)
        if all(text in shown for text in texts) and (without is None or without not in shown):
            return shown
        assert asyncio.get_running_loop().time() < deadline, f"{texts} in {shown!r}"
        await asyncio.sleep(0.05)
