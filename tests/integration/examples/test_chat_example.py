"""examples/chat: users in browsers on different workers can chat, and continue when a worker is killed."""

import asyncio
import json
import os
import signal
from itertools import count
from pathlib import Path

import httpx
import pytest

from tests.integration.support.browser import CHROMIUM, Page, chromium
from tests.integration.support.web_servers import TIMEOUT, WORKERS, WebServer, isolate_group, listen, pids, serve

ODD = "<script>document.title = 'hurt'</script> \"quoted\" & 'single'\n\\n {\"text\": 1}"
ADA, BOB = 'Ada "<i>', "Bob</b>"
SAID = "document.querySelectorAll('#messages > :not(.note)')"
ONLINE = "[...people.children].map(each => each.firstChild.textContent)"

isolate_group = pytest.fixture(autouse=True)(isolate_group)


async def shown(page: Page) -> list[str]:
    """The lines on a page: messages, and notes that messages may be missing."""
    lines: list[str] = await page.run("[...messages.children].map(each => each.textContent)")
    return lines


async def said(page: Page, number: int) -> list[str]:
    """Wait for a number of messages, and return them. Whoever connects while a worker is down also sees a note."""
    await page.until(f"{SAID}.length == {number}")
    lines: list[str] = await page.run(f"[...{SAID}].map(each => each.textContent)")
    return lines


async def enter(page: Page, name: str) -> None:
    await page.until("document.readyState == 'complete' && typeof enter == 'function'")
    await page.run(f"name.value = {json.dumps(name)}; name.onchange()")


async def worker_of(page: Page, name: str, *, refresh: bool = False) -> str:
    """The worker that a person is connected to, as a page shows it."""
    find = (
        f"[...people.children].find(each => each.firstChild.textContent == {json.dumps(name)})?.lastChild.textContent"
    )
    worker: str = await page.until(f"look().then(() => {find})" if refresh else find)
    return worker


async def leave_worker(page: Page, name: str, worker: str) -> str:
    """Connect again until chance picks another worker; return the name that the person has there.

    Each connection has a name of its own, because the list of people may still show earlier ones.
    """
    latest, numbers = name, count(2)
    async with asyncio.timeout(TIMEOUT):
        while await worker_of(page, latest, refresh=True) == worker:
            latest = f"{name} {next(numbers)}"
            await enter(page, latest)
    return latest


async def write(page: Page, text: str) -> None:
    """Send a message; again, if a worker was killed before it answered."""
    async with asyncio.timeout(TIMEOUT):
        await page.run(f"text.value = {json.dumps(text)}")
        while await page.run("form.onsubmit(new Event('submit')).then(() => text.value)"):
            await asyncio.sleep(0.05)


async def talk_by_streams(server: WebServer) -> None:
    """Two clients without a browser: one reads, comes back later, and gets what it missed."""
    url = f"{server.url}/rooms/help/messages"
    async with httpx.AsyncClient(trust_env=False, timeout=TIMEOUT) as client:
        async with listen(f"{url}?name=reader") as events:
            for text in ("one", "two"):
                (await client.post(url, json={"name": "writer", "text": text})).raise_for_status()
            seen = [await anext(events), await anext(events)]
        await client.post(url, json={"name": "writer", "text": "three"})
        async with listen(f"{url}?name=reader", seen[-1]["id"]) as events:
            seen.append(await anext(events))
        assert [json.loads(event["data"])["text"] for event in seen] == ["one", "two", "three"]
        for bad in (f"{server.url}/rooms/*/people", f"{server.url}/rooms/{'x' * 41}/people", f"{url}?name="):
            assert (await client.get(bad)).status_code == 422
        assert (await client.post(url, json={"name": "", "text": "hi"})).status_code == 422


async def talk_in_browsers(server: WebServer, folder: Path) -> None:
    """Two browsers on different workers; the worker of one is killed."""
    async with chromium(folder) as browser:
        ada, bob = await browser.open(server.url), await browser.open(server.url)
        await enter(ada, ADA)
        await enter(bob, BOB)
        worker = await worker_of(bob, ADA)
        name = await leave_worker(bob, BOB, worker)
        await write(ada, ODD)
        await bob.until("messages.children.length == 1")
        assert await shown(bob) == [f"{ADA} {ODD}".replace("\n", "")]  # a line of an <input> has no line ends
        assert await bob.run("document.title") == "Chat"

        killed = (await pids(server, 4))[worker]
        os.kill(killed, signal.SIGKILL)
        for text in ("are you there?", "hello?"):
            await write(bob, text)
        await bob.until("messages.children.length == 3")
        assert await said(ada, 3) == await shown(bob)
        async with asyncio.timeout(TIMEOUT):
            while (await pids(server, 4))[worker] == killed:  # until another process has its name
                await asyncio.sleep(0.05)
        await write(ada, "back again")
        await bob.until("messages.children.length == 4")
        texts = await shown(bob)
        assert texts[1:] == [f"{name} are you there?", f"{name} hello?", f"{ADA} back again"]
        assert await said(ada, 4) == texts
        await ada.run("messages.replaceChildren()")  # so that the old page is not taken for the new one
        await ada.do("Page.reload")
        assert await said(ada, 4) == texts
        await enter(ada, ADA)
        for page in (ada, bob):  # neither the killed worker nor a former name has left a ghost, and names stay text
            await page.until(f"JSON.stringify({ONLINE}) == JSON.stringify({json.dumps([ADA, name])})")
            assert await page.run("people.querySelectorAll('li > :not(small)').length") == 0
        await enter(bob, ADA)  # a second tab
        await ada.until(f"{ONLINE}.length == 1 && online.size == 2")
        code, log = await server.stop()  # with both browsers connected
        assert (code, "Traceback" in log) == (0, False), log


@pytest.mark.slow
@pytest.mark.timeout(5 * TIMEOUT)
async def test_users_on_different_workers_can_chat(tmp_path: Path) -> None:
    async with serve("uvicorn", "--port", "0", *WORKERS, "tests.integration.examples.chat_app:app") as server:
        assert (await pids(server, 4)).keys() == {f"chat-{number}" for number in range(1, 5)}
        await talk_by_streams(server)
        if CHROMIUM is None:
            pytest.skip("only event streams were tested, no browsers: apt-get install chromium")
        await talk_in_browsers(server, tmp_path / "browser")
