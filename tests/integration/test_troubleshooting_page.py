"""Every error of docs/troubleshooting.md is raised here, and every error that is raised here stands on the page."""

import asyncio
import re
import sqlite3
import time
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any

import pytest

from clusterkit import Config, GenServer, Mailbox, Node, Ref, Stop, call, cast
from clusterkit.cli.commands.doctor import _judge_clock
from tests.conftest import COOKIE, eventually
from tests.integration.dead_port import DEAD

PAGE = (Path(__file__).parents[2] / "docs" / "troubleshooting.md").read_text(encoding="utf-8")
ERRORS = re.findall(r"^\| `(\w+: [^`]+)` \|", PAGE, re.MULTILINE)
PATIENT = Config(call_timeout=30.0)
Errors = dict[str, str]


class Actor(GenServer):
    mailbox = Mailbox(1)

    @call
    async def wait(self, seconds: float = 0.0) -> None:
        await asyncio.sleep(seconds)

    @call
    async def call_itself(self) -> None:
        await self.ref.call(Actor.wait)

    @call
    async def end(self) -> None:
        raise Stop("done")

    @cast
    async def take(self, value: object) -> None: ...


def fits(pattern: str, text: str) -> bool:
    return re.fullmatch(re.escape(pattern).replace(r"\.\.\.", ".*"), text, re.DOTALL) is not None


async def text_of(failing: Awaitable[Any]) -> str:
    """The last line that Python prints for an error, without the name of the module."""
    with pytest.raises(Exception) as caught:
        await asyncio.wait_for(failing, 60)
    return f"{caught.type.__name__}: {caught.value}"


async def opened(address: str | None = None, **arguments: Any) -> None:
    node = await Node(address, **arguments).open()
    await node.aclose()


@pytest.fixture(autouse=True)
def environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    for name in ("ADDRESS", "COOKIE", "COOKIE_FILE", "SEEDS"):
        monkeypatch.delenv(f"CLUSTERKIT_{name}", raising=False)


async def errors_at_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    yield await text_of(opened("a@127.0.0.1:0"))
    yield await text_of(opened())
    yield await text_of(opened("chat", seeds=["127.0.0.1"]))
    async with Node("shop"):
        yield await text_of(opened("shop", database=f"sqlite:///{tmp_path}/shop.db"))
    yield await text_of(opened("a@127.0.0.1:0", cookie="short"))
    yield await text_of(opened("127.0.0.1:7022", cookie=COOKIE))
    yield await text_of(opened("a@0.0.0.0:7022", cookie=COOKIE))
    async with Node("a@127.0.0.1:0", cookie=COOKIE) as node:
        yield await text_of(opened(f"b@{node.id.address}", cookie=COOKIE))
    (file := tmp_path / "cookie").write_text(COOKIE)
    file.chmod(0o644)
    monkeypatch.setenv("CLUSTERKIT_COOKIE_FILE", str(file))
    yield await text_of(opened("a@127.0.0.1:0"))


async def errors_of_state(tmp_path: Path) -> AsyncIterator[str]:
    folder = tmp_path / "state"
    file = folder / "clusterkit.sqlite"

    def start(name: str = "a", where: Path = folder) -> Awaitable[None]:
        return opened(f"{name}@127.0.0.1:0", cookie=COOKIE, state_dir=where)

    async with Node("a@127.0.0.1:0", cookie=COOKIE, state_dir=folder):
        yield await text_of(start())
    yield await text_of(start("b"))
    yield await text_of(start(where=tmp_path / "missing" / "state"))

    def change(statement: str) -> None:
        with sqlite3.connect(file) as base:
            base.execute(statement)
        base.close()

    change("PRAGMA user_version = 2")
    yield await text_of(start())
    file.write_bytes(b"no database" * 100)
    yield await text_of(start())
    file.unlink()
    change("CREATE TABLE another (program)")
    yield await text_of(start())
    file.rename(f"{file}-journal")
    yield await text_of(start())


async def errors_of_joining() -> AsyncIterator[str]:
    async with (
        Node("a@127.0.0.1:0", cookie=COOKIE) as a,
        Node("b@127.0.0.1:0", cookie=COOKIE) as b,
        Node("c@127.0.0.1:0", cookie=f"another {COOKIE}") as c,
    ):
        seeds = [a.id.address]
        text = await text_of(b.ring.join("demo", seeds, timeout=0.2))
        while "(no answer)" in text:  # the seed is still dialled
            text = await text_of(b.ring.join("demo", timeout=0.2))
        yield text
        await b.ring.leave()
        yield await text_of(b.ring.join("demo", [DEAD]))
        await b.ring.leave()
        await a.ring.join("demo")
        yield await text_of(c.ring.join("demo", seeds))
        yield await text_of(b.ring.join("shop", seeds))
        await b.ring.join("demo", seeds)
        yield await text_of(b.ring.join("demo", seeds))
        async with Node("b@127.0.0.1:0", cookie=COOKIE) as twin:
            yield await text_of(twin.ring.join("demo", seeds))


async def errors_of_calls() -> AsyncIterator[str]:
    async with Node("a@127.0.0.1:0", cookie=COOKIE, config=PATIENT) as a:
        b = await Node("b@127.0.0.1:0", cookie=COOKIE, config=PATIENT).open()
        await a.ring.join("demo")
        await b.ring.join("demo", [a.id.address])
        here = await a.start(Actor(), name="actor")
        actor = b.ref(Actor, "actor", on="a")
        yield await text_of(actor.call(Actor.call_itself))
        yield await text_of(actor.cast(Actor.take, object()))
        yield await text_of(actor.cast(Actor.take, bytes(256 << 20)))
        yield await text_of(actor.call("nothing"))
        yield await text_of(actor.with_(timeout=0.01).call(Actor.wait, 0.5))
        yield await fill(here)
        yield await text_of(actor.call(Actor.end))
        yield await text_of(actor.call(Actor.wait))
        yield await text_of(a.ref(Actor, "actor", on="nobody").call(Actor.wait))
        yield await text_of(asyncio.to_thread(lambda: asyncio.run(actor.call(Actor.wait))))
        await b.aclose(leave=False)
        await eventually(lambda: [node.name for node in a.ring.alive] == ["a"])
        yield await text_of(a.ref(Actor, "actor", on="b").call(Actor.wait))
        yield await text_of(b.start(Actor()))


async def errors_of_stores() -> AsyncIterator[str]:
    async with Node("a@127.0.0.1:0", cookie=COOKIE, config=PATIENT) as a:
        b = await Node("b@127.0.0.1:0", cookie=COOKIE).open()
        await a.ring.join("demo")
        await b.ring.join("demo", [a.id.address])
        carts = a.store("carts")
        await carts.put("ada", 1)
        yield await text_of(carts.put("ada", 2, version="another"))
        yield await text_of(carts.put("ada", bytes(1 << 20)))
        await b.aclose(leave=False)
        yield await text_of(a.store.find("carts", None, timeout=0.5).put("ada", 2))


async def fill(actor: Ref[Actor]) -> str:
    """Let one call run and another wait; a third finds the mailbox full."""
    calls = [asyncio.ensure_future(actor.call(Actor.wait, 0.2)) for _ in range(3)]
    replies = await asyncio.gather(*calls, return_exceptions=True)
    [error] = [each for each in replies if each is not None][:1]
    return f"{type(error).__name__}: {error}"


async def test_each_error_is_on_the_page_and_each_one_of_the_page_is_raised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stories = (
        errors_of_joining(),
        errors_of_calls(),
        errors_of_stores(),
        errors_of_state(tmp_path),
        errors_at_start(tmp_path, monkeypatch),
    )
    raised = [text for story in stories async for text in story]
    assert [text for text in raised if not any(fits(error, text) for error in ERRORS)] == []
    assert [error for error in ERRORS if not any(fits(error, text) for text in raised)] == []


async def test_each_warning_is_on_the_page(caplog: pytest.LogCaptureFixture) -> None:
    warnings = re.findall(
        r"^\| `(?!\w+: )([^`]+)` \|", PAGE.partition("## Warnings")[2].partition("\n## ")[0], re.MULTILINE
    )
    async with Node("a@127.0.0.1:0", cookie=COOKIE, config=Config(watchdog=0.1)) as node:
        async with asyncio.timeout(60):
            while "stands still" not in caplog.text:  # on a busy machine a stall may look like a stop of the process
                time.sleep(0.3)
                await asyncio.sleep(0.05)
        unawaited = (await node.start(Actor())).cast(Actor.take, 1)
        unawaited.close()
    log = [record.getMessage() for record in caplog.records if "stands still" in record.getMessage()]
    said = [log[0], f"coroutine '{repr(unawaited).split()[2]}' was never awaited"]
    assert all(fits(pattern, text) for pattern, text in zip(warnings, said, strict=True)), said
    assert f"`{_judge_clock(7.0, 0.0, 0.0).text}`" in PAGE
