"""Stores of nodes with state directories: what survives a restart, a kill, a full disk and a leave."""

import asyncio
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from clusterkit import Config, Node, NoQuorum, StateError, StoreError
from clusterkit.services.store.protocol.reconfiguration import Reconfiguration
from clusterkit.services.store.replication.member import StoreMember
from clusterkit.services.store.replication.replica_file import FILE, ReplicaFile
from clusterkit.testing.ports import hold_port
from tests.conftest import COOKIE, QUICK, eventually

PATIENT = replace(QUICK, call_timeout=60.0, drain_timeout=60.0)  # the machine may be busy
Start = Callable[..., Awaitable[Node]]
KEYS = [f"key-{number}" for number in range(40)]
CHILD = """
import asyncio, sys
from pathlib import Path
from clusterkit import Node
from tests.support.nodes import COOKIE, QUICK

async def main(directory, seed, port):
    node = await Node(f"c@127.0.0.1:{port}", cookie=COOKIE, config=QUICK, state_dir=Path(directory)).open()
    await node.ring.join("shop", [seed])
    carts = node.store("carts")
    await carts.put("from c", 1)
    print("ready", flush=True)
    await asyncio.Event().wait()

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture
def ports() -> Iterator[dict[str, int]]:
    """A port for each name, which no other program gets while its node is stopped."""
    with ExitStack() as stack:
        yield {name: stack.enter_context(hold_port()).getsockname()[1] for name in "abcd"}


@pytest.fixture
async def start(tmp_path: Path, ports: dict[str, int]) -> AsyncIterator[Start]:
    """Start a node with a state directory, on its former port, in a ring with the given ones."""
    async with AsyncExitStack() as stack:

        async def start(name: str, *seeds: Node, config: Config = PATIENT) -> Node:
            address = f"{name}@127.0.0.1:{ports[name]}"
            node = Node(address, cookie=COOKIE, config=config, state_dir=tmp_path / name)
            await stack.enter_async_context(node)
            await node.ring.join("shop", [seed.id.address for seed in seeds])
            return node

        yield start


async def three(start: Start) -> list[Node]:
    a = await start("a")
    return [a, await start("b", a), await start("c", a)]


def member(node: Node) -> StoreMember:
    return node.store.backend.service.member


def candidates(node: Node) -> set[str]:
    view = member(node).view
    return {peer.name for peer in view.peers.values() if view.is_candidate(peer.replica)}


async def spoil(node: Node, statement: str) -> None:
    """Let all later writes to the disk of a node fail."""
    journal: Any = member(node)._journal
    await journal._threads.run(lambda: journal._disk._database._db.execute(statement))  # one thread uses it at a time


async def fill(node: Node, value: Any) -> None:
    await asyncio.gather(*(node.store("carts").put(key, value) for key in KEYS))


async def read(node: Node) -> list[Any]:
    return await asyncio.gather(*(node.store("carts").get(key) for key in KEYS))


async def test_all_members_stop_and_start_again_with_all_values(start: Start) -> None:
    nodes = await three(start)
    await fill(nodes[0], 1)
    await nodes[1].store("carts").put("short", 1, ttl=3600.0)
    await nodes[1].store("carts").delete(KEYS[0])
    names = [member(node).me for node in nodes]
    for node in nodes:
        await node.aclose(leave=False)
    alone = await start("c", config=replace(QUICK, call_timeout=0.3))
    with pytest.raises(NoQuorum):  # the others may have later values
        await alone.store("carts").get(KEYS[1])
    await alone.aclose(leave=False)
    nodes = list(await asyncio.gather(*(start(name) for name in "abc")))
    assert [member(node).me for node in nodes] == names
    assert await read(nodes[2]) == [None, *[1] * (len(KEYS) - 1)]
    item = await nodes[0].store("carts").item("short")
    assert item.ttl is not None
    assert 3500 < item.ttl <= 3600


async def test_a_killed_member_comes_back_and_gets_only_what_it_missed(
    start: Start, ports: dict[str, int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = await start("a")
    b = await start("b", a)
    with subprocess.Popen(
        [sys.executable, "-c", CHILD, str(tmp_path / "c"), a.id.address, str(ports["c"])],
        cwd=Path(__file__).parents[3],
        stdout=subprocess.PIPE,
        text=True,
    ) as child:
        assert child.stdout is not None
        assert await asyncio.to_thread(child.stdout.readline) == "ready\n"
        await fill(a, 1)
        child.send_signal(signal.SIGKILL)
    await a.store("carts").put(KEYS[0], 2)
    calls: Counter[str] = Counter()
    answer = StoreMember.answer

    async def count(self: StoreMember, replica: str, request: Any) -> Any:
        calls[type(request).__name__] += 1
        return await answer(self, replica, request)

    monkeypatch.setattr(StoreMember, "answer", count)
    c = await start("c", a)
    copies = member(c).replicas
    assert any(replica.entries for replica in copies.values())  # before others sent anything
    await eventually(lambda: {part: replica.last for part, replica in copies.items()} == tips(a, b, c))
    assert await read(c) == [2, *[1] * (len(KEYS) - 1)]
    assert await c.store("carts").get("from c") == 1
    assert not calls["Download"] + calls["ReadValues"]


def tips(*nodes: Node) -> dict[int, Any]:
    """The last change of each partition, as the member has it that leads it."""
    return {part: led.replica.last for node in nodes for part, led in member(node).leaders.items()}


async def test_files_that_cannot_be_used_are_refused_when_the_node_starts(start: Start, tmp_path: Path) -> None:
    nodes = await three(start)
    await fill(nodes[0], 1)
    with pytest.raises(StateError, match="is in use by this process"):
        await start("c")
    file = tmp_path / "c" / FILE
    await nodes[2].aclose(leave=False)
    older = file.read_bytes()
    c = await start("c", nodes[0])
    await c.aclose(leave=False)
    file.write_bytes(older)
    for _ in range(3):  # a supervisor starts it again and again
        with pytest.raises(StoreError, match="is an older copy"):
            await start("c")
    file.write_bytes(older[: len(older) // 2])
    with pytest.raises(StoreError, match="is damaged") as caught:
        await start("c")
    assert caught.value.reason == "damaged"
    file.unlink()  # as the message says
    c = await start("c", nodes[0])
    assert await read(c) == [1] * len(KEYS)
    await eventually(
        lambda: sum(len(replica.entries) for part, replica in member(c).replicas.items() if part) == len(KEYS)
    )


@pytest.mark.slow
async def test_a_member_with_a_full_disk_gives_up_its_replicas_until_it_restarts(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    nodes = await three(start)
    await fill(nodes[0], 1)
    await spoil(nodes[2], "PRAGMA max_page_count = 1")  # sqlite reports the same error for a full disk
    await fill(nodes[2], "x" * 2_000)  # through the others, once its own disk is full
    assert await read(nodes[2]) == ["x" * 2_000] * len(KEYS)
    assert "until it is restarted: no space left for the store" in caplog.text
    assert nodes[2].store.holding().partitions == 0
    assert candidates(nodes[0]) == {"a", "b"}
    await nodes[2].aclose(leave=False)
    c = await start("c", nodes[0])
    await eventually(lambda: len(candidates(c)) == 3)
    assert await read(c) == ["x" * 2_000] * len(KEYS)


async def test_a_disk_that_hangs_at_the_end_leaves_no_task_behind(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    a = await start("a")
    await a.store("carts").put(KEYS[0], 1)
    store, hangs = a.store.backend.service, asyncio.Event()

    async def hang() -> None:
        hangs.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patched:
        patched.setattr(store.member._journal, "aclose", hang)
        closing = asyncio.create_task(store.aclose())
        await hangs.wait()
        closing.cancel()
        await asyncio.wait({closing})
    assert not store._tasks


async def test_a_sole_member_raises_its_disk_error_to_the_caller(start: Start) -> None:
    a = await start("a")
    await a.store("carts").put(KEYS[0], 1)
    await spoil(a, "PRAGMA query_only = ON")
    carts = a.store.find("carts", None, timeout=3_600.0)  # the error does not wait for it
    for _ in range(2):
        with pytest.raises(StoreError, match="cannot use the store"):
            await carts.put(KEYS[0], 2)


def keys_in(directory: Path, skipped=()) -> int:
    file = ReplicaFile.open(directory, "", "", lambda: 0.0)
    try:
        return sum(len(replica.entries) for part, replica in file.load().items() if part and part not in skipped)
    finally:
        file.close()


async def test_a_leaver_deletes_its_data_only_when_three_other_disks_have_it(start, tmp_path, monkeypatch):
    unsaved, release_guests = set(), Reconfiguration._release_guests

    def release_and_note(self, leader):
        """A leader does not wait for its own disk. If that is the slowest of the three, the leaver keeps its copy."""
        if leader.term.leader in leader.voters and not leader.has_config(leader.term.leader):
            unsaved.add(leader.part)
        release_guests(self, leader)

    a, b, c = await three(start)
    await fill(a, 1)
    await c.aclose(leave=True)
    assert keys_in(tmp_path / "c") == len(KEYS)
    await a.store("carts").delete(KEYS[0])
    c = await start("c", a)
    async with asyncio.timeout(120):  # until c votes again: a copy that it only kept would stay on its disk
        while not (await c.store.status()).can_stop:
            await asyncio.sleep(0.02)
    d = await start("d", a)
    assert await read(c) == [None, *[1] * (len(KEYS) - 1)]
    await eventually(lambda: all(len(candidates(node)) == 4 for node in (a, b, c, d)))
    monkeypatch.setattr(Reconfiguration, "_release_guests", release_and_note)
    await c.aclose(leave=True)
    assert await read(a) == [None, *[1] * (len(KEYS) - 1)]
    assert keys_in(tmp_path / "c", skipped=unsaved) == 0


async def test_leaving_in_turn_shrinks_the_replica_sets_to_the_last_member(start: Start) -> None:
    a, b, c = await three(start)
    await fill(a, 1)
    await b.ring.leave(timeout=60.0)
    with pytest.raises(NoQuorum) as refused:  # it does not take the store for empty
        await b.store.find("carts", None, timeout=0.3).get(KEYS[1])
    assert set(refused.value.silent) == {"a", "c"}
    await a.aclose(leave=True)
    await c.store("carts").delete(KEYS[0])
    await c.aclose(leave=True)
    a = await start("a")
    with pytest.raises(NoQuorum) as refused:  # the data that it has kept does not vote
        await a.store.find("carts", None, timeout=0.3).get(KEYS[0])
    assert refused.value.silent == ("c",)
    await start("c", a)
    assert await read(a) == [None, *[1] * (len(KEYS) - 1)]
