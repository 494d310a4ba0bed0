"""A group without a state directory or database: surviving data, the final warning, and rejoining members."""

import asyncio
import signal

import pytest

from clusterkit import NoQuorum
from clusterkit.services.store.named_storage import IMPLIED
from tests.integration.support.group_workers import (
    TIMEOUT,
    Workers,
    contents,
    continuous_writes,
    read_line,
    wait_until_replicated,
)
from tests.support.nodes import eventually


@pytest.fixture
async def workers(tmp_path, monkeypatch):
    workers = Workers(tmp_path, monkeypatch)
    yield workers
    await workers.aclose()


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if "last member" in record.getMessage()]


async def test_the_survivors_continue_down_to_one_process(workers):
    processes = [await workers.process(None) for _ in range(3)]
    async with continuous_writes(node := await workers.node(None)):
        await node.store("kept").put("ada", "logged in")
        for process in processes:
            await wait_until_replicated(node)
            process.kill()
            await process.wait()
            await eventually(lambda: len(node.ring.alive) == 1 + sum(p.returncode is None for p in processes))
            assert await node.store("kept").get("ada") == "logged in"


async def test_the_last_process_continues_when_all_others_die_at_once(workers):
    processes = [await workers.process(None) for _ in range(2)]
    async with continuous_writes(node := await workers.node(None)) as written:
        await wait_until_replicated(node)
    for process in processes:
        process.kill()
    await asyncio.gather(*(process.wait() for process in processes))
    await node.store("other").put("key", "value")
    assert (await contents(node)).keys() == written.keys()
    assert (await node.store.status()).losses  # a write may have been only on the two others


async def test_a_process_that_dies_after_it_was_declared_down_is_known_to_be_dead(workers):
    process = await workers.process(None)
    async with continuous_writes(node := await workers.node(None)):
        await wait_until_replicated(node)
        process.send_signal(signal.SIGSTOP)
        await eventually(lambda: node.ring.member("shop-1").is_out)
        process.kill()


@pytest.mark.parametrize("is_at_once", [False, True])
async def test_the_last_member_warns_once_that_stored_keys_will_be_lost(workers, caplog, is_at_once, monkeypatch):
    monkeypatch.delenv(IMPLIED)  # a program that has chosen memory gets no warning
    nodes = [await workers.node(None) for _ in range(4)]
    await asyncio.gather(*(nodes[0].store("carts").put(str(number), number) for number in range(40)))
    if is_at_once:
        await asyncio.gather(*(node.aclose() for node in nodes))
    for node in nodes:
        assert is_at_once or not warnings(caplog)
        await node.aclose()
    [warning] = warnings(caplog)
    assert "40 stored keys" in warning
    assert 'database="sqlite:///shop.db"' in warning


@pytest.mark.parametrize("state_dir", [None, "state"])
async def test_no_warning_is_logged_when_no_key_is_lost(workers, caplog, state_dir):
    nodes = [await workers.node(state_dir) for _ in range(2)]
    await nodes[1].store("carts").put("ada", 1)
    if state_dir is None:
        await nodes[1].store("carts").delete("ada")
    await asyncio.gather(*(node.aclose() for node in nodes))
    assert not warnings(caplog)


@pytest.mark.slow
async def test_a_member_that_was_removed_automatically_rejoins(workers):
    node, _ = await workers.node(None, auto_remove_after=0.1), await workers.node(None)
    paused = await workers.process(None)
    async with continuous_writes(node):
        former = node.ring.get("shop-3")
        paused.send_signal(signal.SIGSTOP)
        await eventually(lambda: "shop-3" not in node.ring)
        paused.send_signal(signal.SIGCONT)
        assert await read_line(paused) == "removed"
        await eventually(lambda: len(node.ring.alive) == 3)
        assert node.ring.get("shop-3").incarnation > former.incarnation
        await wait_until_replicated(node)


async def test_a_member_that_the_program_has_removed_stays_out(workers, caplog):
    node, removed = await workers.node(None), await workers.node(None, call_timeout=1.0)
    await node.store("carts").put("ada", 1)
    await node.ring.remove(removed.id)
    await eventually(lambda: not removed.ring.id, TIMEOUT)
    with pytest.raises(NoQuorum, match="was removed from its ring"):
        await removed.store("carts").get("ada")
    assert (removed.ring.id, node.ring.nodes) == ("", [node.id])
    assert "does not rejoin by itself" in caplog.text
    await removed.ring.join("shop")
    assert await removed.store("carts").with_(timeout=TIMEOUT).get("ada") == 1
