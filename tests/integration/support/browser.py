"""Headless Chromium, driven by the DevTools protocol: https://chromedevtools.github.io/devtools-protocol/."""

import asyncio
import json
import re
import shutil
from asyncio.subprocess import DEVNULL, PIPE
from base64 import b64decode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

from websockets.asyncio.client import ClientConnection, connect

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
TIMEOUT = 120.0
OPTIONS = (
    "--headless=new",
    "--no-sandbox",  # which does not work for root, nor in most containers
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--disable-component-update",
    "--no-first-run",
    "--remote-debugging-port=0",
    "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
)


class Page:
    """A page in a profile of its own: it shares no cookies and no connections with other pages."""

    def __init__(self, browser: "Browser", session: str) -> None:
        self._browser = browser
        self._session = session

    async def do(self, method: str, **params: Any) -> Any:
        """Run a command of the protocol."""
        return await self._browser.do(method, self._session, **params)

    async def run(self, script: str) -> Any:
        """Evaluate JavaScript, and return its value."""
        answer = await self.do("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    async def until(self, script: str) -> Any:
        """Evaluate JavaScript until the value is true, and return it."""
        async with asyncio.timeout(TIMEOUT):
            while not (value := await self.run(script)):
                await asyncio.sleep(0.05)
            return value

    async def click(self, selector: str, count: int = 1) -> None:
        """Click an element with the mouse. A ``count`` of 2 makes this the second click of a double click."""
        element = f"document.querySelector({json.dumps(selector)})"
        await self.until(f"Boolean({element})")
        box = await self.run(
            f"{element}.scrollIntoView({{block: 'center'}}); {element}.getBoundingClientRect().toJSON()"
        )
        place = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        for kind in ("mousePressed", "mouseReleased"):
            await self.do("Input.dispatchMouseEvent", type=kind, button="left", clickCount=count, **place)

    async def picture(self, path: Path) -> None:
        """Save a picture of the page as PNG."""
        path.write_bytes(b64decode((await self.do("Page.captureScreenshot"))["data"]))


class Browser:
    """A running Chromium."""

    def __init__(self, connection: ClientConnection) -> None:
        self._connection = connection
        self._numbers = count(1)

    async def do(self, method: str, session: str = "", **params: Any) -> Any:
        """Run a command of the protocol."""
        number = next(self._numbers)
        command = {"id": number, "method": method, "params": params} | ({"sessionId": session} if session else {})
        async with asyncio.timeout(TIMEOUT):
            await self._connection.send(json.dumps(command))
            while (answer := json.loads(await self._connection.recv())).get("id") != number:
                pass  # an event
        assert "error" not in answer, answer
        return answer["result"]

    async def open(self, url: str, width: int = 900, height: int = 500) -> Page:
        """Open a page."""
        context = (await self.do("Target.createBrowserContext"))["browserContextId"]
        target = await self.do("Target.createTarget", url=url, browserContextId=context, width=width, height=height)
        attached = await self.do("Target.attachToTarget", targetId=target["targetId"], flatten=True)
        return Page(self, attached["sessionId"])


@asynccontextmanager
async def chromium(folder: Path) -> AsyncIterator[Browser]:
    """Run Chromium with its files in a folder."""
    assert CHROMIUM is not None
    process = await asyncio.create_subprocess_exec(
        CHROMIUM, *OPTIONS, f"--user-data-dir={folder}", "about:blank", stdout=DEVNULL, stderr=PIPE
    )
    assert process.stderr is not None
    try:
        async with asyncio.timeout(TIMEOUT):
            while (found := re.search(r"listening on (ws://\S+)", (await process.stderr.readline()).decode())) is None:
                assert process.returncode is None
        async with connect(found[1], max_size=1 << 26, proxy=None) as connection:
            browser = Browser(connection)
            yield browser
            await browser.do("Browser.close")
            await process.wait()
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()  # `wait` would return while its other processes still hold the pipe
