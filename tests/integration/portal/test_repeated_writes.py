"""A Portal with a `LocalStore` applies a write at most once, although its answer is lost or a copy arrives late."""

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from clusterkit import LocalStore
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.errors import NoQuorum
from clusterkit.portal import Portal, PortalClient, recent_writes
from clusterkit.portal.link import Calls, Portals
from clusterkit.portal.messages import proto
from clusterkit.runtime import Tasks
from tests.conftest import eventually
from tests.integration.portal.test_portal_command import Starter, _start  # noqa: F401 - a fixture

HUNG = 60.0  # seconds
WRITES: dict[str, Callable[[PortalClient, str], Awaitable[Any]]] = {
    "set": lambda client, _: client.set("order", "pending"),
    "set with a ttl": lambda client, _: client.set("order", "pending", ttl=600),
    "set with a version": lambda client, version: client.set("order", "pending", version=version),
    "claim": lambda client, _: client.set("order", "pending", version=""),
    "delete": lambda client, _: client.delete("order"),
    "delete with a version": lambda client, version: client.delete("order", version=version),
}


class Relay:
    """Forwards connections to ``target``. It calls ``instead`` in place of delivering the first answer, and breaks."""

    def __init__(self, target: str, instead: Callable[[], Awaitable[object]]) -> None:
        self.target = target
        self._instead: Callable[[], Awaitable[object]] | None = instead

    @asynccontextmanager
    async def client(self) -> AsyncIterator[PortalClient]:
        self._is_ready = asyncio.Lock()
        async with aclosing(Tasks("relay")) as tasks:
            server = await asyncio.start_server(lambda *ends: tasks.spawn(self._relay(*ends), "") and None, "127.0.0.1")
            try:
                async with PortalClient(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", timeout=HUNG) as client:
                    yield client
            finally:
                server.close()

    async def _relay(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        async def forward() -> None:
            with suppress(OSError):
                while data := await from_client.read(1 << 16):
                    to_portal.write(data)

        async with self._is_ready:
            from_portal, to_portal = await asyncio.open_connection(*self.target.split(":"))
        try:
            async with aclosing(Tasks("forward")) as tasks:
                tasks.spawn(forward(), "requests")
                while data := await from_portal.read(1 << 16):
                    if (instead := self._instead) is not None:
                        self._instead = None
                        async with self._is_ready:
                            await instead()
                        break
                    to_client.write(data)
        finally:
            to_client.close()
            to_portal.close()


@pytest.mark.parametrize("kind", WRITES)
@pytest.mark.parametrize("file", [None, "keys.sqlite"])
async def test_a_write_whose_answer_is_lost_succeeds_once(kind: str, file: str | None, tmp_path: Path) -> None:
    async with LocalStore(file and tmp_path / file) as store, Portal(store, "127.0.0.1:0") as portal:
        version = "" if kind == "claim" else await store.put("order", "new")
        versions = []

        async def pay() -> None:
            versions.append((await store.item("order")).version or None)
            await store.put("order", "paid")

        async with Relay(portal.address, pay).client() as client:
            assert [await WRITES[kind](client, version)] == versions
        assert await store.get("order") == "paid"


@pytest.mark.slow
@pytest.mark.parametrize("kind", WRITES)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
async def test_a_restarted_portal_does_not_repeat_a_write(
    kind: str, number: int, start: Starter, tmp_path: Path
) -> None:
    first = start("--data", str(tmp_path))
    async with PortalClient(address := await first.says("serves keys on "), timeout=HUNG) as other:
        version = "" if kind == "claim" else await other.set("order", "new")

    async def restart_and_pay() -> None:
        first.process.send_signal(number)
        await eventually(lambda: first.process.poll() is not None, HUNG)
        relay.target = await start("--data", str(tmp_path)).says("serves keys on ")
        async with PortalClient(relay.target, timeout=HUNG) as other:
            await other.set("order", "paid")

    async with (relay := Relay(address, restart_and_pay)).client() as client:
        with pytest.raises(NoQuorum) as caught:
            await WRITES[kind](client, version)
        assert caught.value.executed == "maybe"
        assert (item := await client.get("order"))
        assert item.value == "paid"


@asynccontextmanager
async def connection(store: LocalStore) -> AsyncIterator[Calls]:
    """Open a new Portal for ``store``, and connect to it."""
    async with Portal(store, "127.0.0.1:0") as portal, aclosing(Tasks("calls")) as tasks:
        yield Calls(await Portals([portal.address], TcpNetwork()).connect(), tasks)


def put(once: str, step: Any = proto.WRITE, key: str = "order", **fields: Any) -> Any:
    return proto.PutRequest(key=key, value=once, once=once.encode(), step=step, **fields)


async def test_an_orderly_restart_leaves_no_write_in_doubt(tmp_path: Path) -> None:
    written = 0

    async def keep_writing(key: str) -> None:
        nonlocal written
        while written < 200:
            await client.set(key, "busy")
            written += 1

    async with AsyncExitStack() as stack:
        async with LocalStore(tmp_path / "keys.sqlite") as store, Portal(store, "127.0.0.1:0") as portal:
            client = await stack.enter_async_context(PortalClient(portal.address, timeout=HUNG))
            writing = asyncio.gather(*map(keep_writing, "abcde"))
            await client.set("first", "")
        async with LocalStore(tmp_path / "keys.sqlite") as store, Portal(store, portal.address):
            await writing
    assert written >= 200


async def test_a_query_and_a_copy_wait_for_the_write_that_is_running(tmp_path: Path) -> None:
    async with LocalStore(tmp_path / "keys.sqlite") as store, connection(store) as calls:
        answers = await asyncio.gather(*map(calls.ask, [put("a"), put("a", proto.ASK), put("a")]))
        assert {answer.version for answer in answers} == {(await store.item("order")).version}


async def test_all_portals_of_a_store_know_its_writes() -> None:
    async with LocalStore() as store:
        async with connection(store) as calls:
            first = await calls.ask(put("a", proto.PLAIN))
        async with connection(store) as calls:
            assert (await calls.ask(put("a", proto.PLAIN))).version == first.version


async def test_the_memory_never_covers_a_forgotten_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_writes, "_GENERATION", 3)
    monkeypatch.setattr(recent_writes, "_MAX_ASKED", 0)
    monkeypatch.setattr(recent_writes, "waking_clock", lambda: lambda: len(store._table))  # each write takes a second
    async with LocalStore() as store, connection(store) as calls:
        for count in range(1, 12):
            await calls.ask(put(str(count), key=str(count)))
            for number in range(1, count + 1):
                answer = await calls.ask(put(str(number), proto.ASK))
                if type(answer) is proto.ErrorResponse:
                    assert 3 <= answer.memory <= count - number
        assert (await calls.ask(put("1", proto.ASK))).reason == "unknown write"


@pytest.mark.parametrize("has_conflict", [False, True])
async def test_a_late_copy_of_a_repeated_write_changes_nothing(
    has_conflict: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recent_writes, "_GENERATION", 2)
    async with LocalStore() as store, connection(store) as calls:
        if has_conflict:
            await store.put("order", "taken")
        assert (await calls.ask(put("a", proto.ASK, version=""))).reason == "unknown write"
        assert (type(await calls.ask(put("a", version=""))) is proto.ErrorResponse) == has_conflict
        for number in range(6):
            await calls.ask(put(str(number), key="other"))
        await store.delete("order")

        await calls.ask(put("a", version=""))
        assert await store.get("order") is None


async def test_the_memory_does_not_cover_a_write_that_was_cancelled() -> None:
    class Hanging(LocalStore):
        async def put(self, key: str, value: Any, **options: Any) -> str:
            await super().put(key, value, **options)
            return await asyncio.Future[str]()

    async with Hanging() as store:
        async with connection(store) as calls:
            calls.link.send(put("a"))
            await eventually(lambda: store.get_now("order"), HUNG)
            applied = recent_writes.waking_clock()()
        async with connection(store) as calls:
            assert (await calls.ask(put("a", proto.ASK))).memory < recent_writes.waking_clock()() - applied
