"""The recipe for a streamed chat answer works as its page says, with real processes and a real browser."""

import asyncio
import shlex
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from clusterkit.testing.ports import hold_port
from tests.integration.support.browser import CHROMIUM, TIMEOUT, chromium
from tests.integration.support.web_servers import get, isolate_group, serve
from tests.support.pages import ROOT, blocks_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(5 * TIMEOUT),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser: apt-get install chromium"),
]

CHAT, APP, HTML, COMMANDS = (block.text for block in list(blocks_of(ROOT / "docs/guides/web.md"))[-4:])
SERVER, WORKER = map(shlex.split, COMMANDS.splitlines())
QUESTION = "<b>why</b>"
WORDS = ["You", "asked:", f"{QUESTION}.", "Let", "me", "count:", *map(str, range(1, 40)), "40."]

# The test decides how far the model gets, so that each interruption is in the middle of an answer.
HELD_BACK = """
from pathlib import Path

unlimited = generate


async def generate(question):
    count = 0
    async for piece in unlimited(question):
        count += 1
        while not Path(f"word-{count}").exists():
            await asyncio.sleep(0.02)
        yield piece
"""


def allow(words):
    """Let the model generate this many words of an answer."""
    for number in range(1, len(WORDS) + 1):
        if number <= words:
            Path(f"word-{number}").touch()
        else:
            Path(f"word-{number}").unlink(missing_ok=True)


@asynccontextmanager
async def job_worker():
    """Run the page's worker, and kill it at the end of the block."""
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", *WORKER)
    try:
        yield
    finally:
        process.kill()
        await process.wait()


async def shows(page, *answers):
    """Wait until the page shows exactly these turns, each given as the number of words in its answer."""
    expected = "".join(f"> {QUESTION}\n{''.join(f'{word} ' for word in WORDS[:count])}\n\n" for count in answers)
    shown = None
    try:
        async with asyncio.timeout(TIMEOUT):
            while (shown := await page.run("document.querySelector('#log')?.textContent")) != expected:
                await asyncio.sleep(0.05)
    except TimeoutError:
        assert shown == expected


async def ask(page):
    await page.until("Boolean(document.querySelector('#form')?.onsubmit)")
    await page.run(f"question.value = '{QUESTION}'; form.requestSubmit()")


async def reload(page):
    await page.run("window.isOld = true")
    await page.do("Page.reload")
    await page.until("!window.isOld")


async def test_an_answer_survives_a_reload_a_deploy_and_the_death_of_every_process(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    monkeypatch.chdir(tmp_path)
    Path("chat.py").write_text(CHAT.replace("sleep(0.2)", "sleep(0)") + HELD_BACK)
    Path("app.py").write_text(APP)
    Path("chat.html").write_text(HTML)
    whole = len(WORDS)
    async with AsyncExitStack() as stack, AsyncExitStack() as web, AsyncExitStack() as worker:
        port = stack.enter_context(hold_port()).getsockname()[1]
        command = [*SERVER, f"--port={port}", "--timeout-worker-healthcheck=60"]
        server = await web.enter_async_context(serve(*command))
        await worker.enter_async_context(job_worker())
        browser = await stack.enter_async_context(chromium(tmp_path / "browser"))
        await get(server, "/")
        page = await browser.open(server.url)

        allow(10)
        await ask(page)
        await shows(page, 10)
        await reload(page)
        await shows(page, 10)
        allow(15)
        await shows(page, 15)

        await server.stop()
        allow(20)
        await web.enter_async_context(serve(*command))
        await shows(page, 20)

        await worker.aclose()
        allow(5)
        await worker.enter_async_context(job_worker())
        await shows(page, 5)  # the job has started again, and its pieces have replaced the former ones
        allow(whole)
        await shows(page, whole)

        await page.until("Boolean(turns[0].answer)")
        allow(7)
        await ask(page)
        await shows(page, whole, 7)
        await web.aclose()
        await worker.aclose()
        allow(0)
        await get(await web.enter_async_context(serve(*command)), "/")
        await reload(page)
        await shows(page, whole, 0)  # only what was saved
        allow(whole)
        await worker.enter_async_context(job_worker())
        await shows(page, whole, whole)
