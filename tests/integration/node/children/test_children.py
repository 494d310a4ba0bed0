"""The children of `Node.start_processes` run pools, actors by key and single actors, with their parent's settings."""

import asyncio
import logging
import os
from functools import partial

import pytest

from clusterkit import Config, Node, Processes, State, sync
from clusterkit.core.wire.proof import prepare_cookies
from clusterkit.testing.ports import hold_port
from tests.integration.node.children import child_app
from tests.integration.node.children.child_app import Room, Worker, serve, serve_rooms
from tests.integration.node.children.family import WAIT, names, process_of, started_processes, worker_on
from tests.support.nodes import COOKIE, QUICK, eventually


@pytest.mark.quick
async def test_the_children_of_a_group_serve_a_pool_as_soon_as_the_call_returns(node):
    children = await node.start_processes(serve, 2)
    assert isinstance(children, Processes)
    assert len(node.services.offers("workers")) == 2

    pool = node.services.pool(Worker, "workers")
    async with pool.acquire() as first, pool.acquire() as second:
        pids = {await first.call(Worker.pid), await second.call(Worker.pid)}
    assert len(pids - {os.getpid()}) == 2
    parents = {member.node: member.parent for member in node.ring.members}
    assert parents == {node.id: "", **dict.fromkeys(children.nodes, node.id.name)}


@pytest.mark.slow
async def test_actors_by_key_run_in_the_children_and_their_state_outlasts_them(node):
    children = await node.start_processes(serve_rooms, 2)
    rooms, keys = node.actors(Room, hold=False), list(map(str, range(30)))
    processes = [await process_of(node, child) for child in children.nodes]
    assert {await rooms[key].move() for key in keys} == {(1, process.pid) for process in processes}

    former = set(children.nodes)
    for process in processes:
        process.kill()
    await eventually(lambda: len(set(children.nodes) - former) == 2, WAIT)
    assert {(await rooms.with_(retry=5)[key].move())[0] for key in keys} == {2}


@pytest.mark.slow
async def test_the_children_of_a_node_with_an_address_are_numbered_and_join_its_ring(start_node):
    parent = await start_node("a", config=Config(call_timeout=45))
    other = await start_node("b", seeds=(parent,))
    first = await parent.start_processes(serve, 1, stall_timeout=100.5)
    second = await parent.start_processes(serve, 1)
    assert [child.name for child in first.nodes + second.nodes] == ["a.1", "a.2"]

    [child] = first.nodes
    started = await parent.start_on(child, Worker)
    assert await started.call(Worker.pid) == (await process_of(parent, child)).pid
    assert await started.call(Worker.settings) == {"watchdog": 50.25, "call_timeout": 45}

    await eventually(lambda: len(other.services.offers("workers")) == 2)
    meta = other.ring.member("a.1").meta
    assert meta["clusterkit.parent"] == f"a@{parent.id.address}"
    assert meta["clusterkit.stall"] == 106
    assert {member.meta.get("clusterkit.family") for member in parent.ring.members if member.name != "b"} == {
        meta["clusterkit.family"]
    }

    await first.aclose()
    await eventually(lambda: names(other) == {"a", "a.2", "b"})
    assert await worker_on(other, "a.2").call(Worker.pid)


@pytest.mark.slow
async def test_a_child_listens_on_a_port_of_its_own_and_is_not_ready_during_its_setup(tmp_path):
    with hold_port() as held:
        address = f"127.0.0.1:{held.getsockname()[1]}"
        async with Node(f"a@{address}", listen=address, cookie=COOKIE, config=QUICK) as node:
            await node.ring.join("test")
            setup = partial(child_app.serve_until, gate=str(tmp_path / "gate"))
            starting = asyncio.create_task(node.start_processes(setup, 1))
            await eventually(lambda: starting.done() or node.ring.has("a.1"), WAIT)
            await eventually((tmp_path / "gate.reached").exists, WAIT)
            assert not node.ring.member("a.1").ready

            (tmp_path / "gate").touch()
            [child] = (await starting).nodes
            assert node.ring.member(child).ready
            assert child.port != node.id.port


@pytest.mark.slow
async def test_a_child_that_blocks_is_suspect_and_keeps_its_call(node, tmp_path):
    [child] = (await node.start_processes(serve, 1)).nodes
    process = await process_of(node, child)
    calling = asyncio.ensure_future(worker_on(node, child).call(Worker.block_until, str(tmp_path / "end")))
    await eventually(lambda: node.ring.member(child).state is State.SUSPECT)
    assert node.ring.quorum()

    (tmp_path / "end").touch()
    assert await calling == process.pid
    await eventually(lambda: node.ring.member(child).state is State.ALIVE)


async def test_log_records_reach_the_parents_handlers_and_prints_its_output(node, caplog, capfd, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    caplog.set_level(logging.INFO, "shop")
    caplog.handler.setLevel(logging.DEBUG)
    await node.start_processes(partial(child_app.report, order=7), 1)

    assert "order 7 is printed\n" in capfd.readouterr().out  # while the child is still running
    loaded, failed = (record for record in caplog.records if record.name == "shop")
    assert (loaded.getMessage(), loaded.order) == ("order 7 is loaded", 7)
    assert loaded.process != os.getpid()
    assert (failed.levelno, failed.exc_info[0]) == (logging.ERROR, KeyError)
    assert "in report" in caplog.text


@pytest.mark.slow
async def test_new_cookies_reach_running_children_and_their_replacements(start_node):
    new = "the cookie that replaces the first"
    parent = await start_node("a")
    children = await parent.start_processes(serve, 1)
    [child] = children.nodes
    process = await process_of(parent, child)

    parent.set_cookies([new, COOKIE])
    other = await start_node("b", seeds=(parent,), cookie=new)
    await eventually(lambda: other.services.offers("workers"))
    assert await worker_on(other, child).call(Worker.pid) == process.pid

    parent.set_cookies(new)
    process.kill()
    await eventually(lambda: children.nodes not in ([], [child]), WAIT)
    await eventually(lambda: children.nodes[0] in other.ring.alive)
    assert await worker_on(other, children.nodes[0]).call(Worker.pid) != process.pid


@pytest.mark.slow
async def test_the_cookie_is_in_no_variable_argument_or_environment(start_node, tmp_path):
    secrets = [COOKIE, *(repr(bytes(key))[2:-1] for key in prepare_cookies(COOKIE))]
    parent = await start_node("a")
    await parent.start_processes(partial(child_app.write_variables, path=str(tmp_path / "stack")), 1)
    shown = [(tmp_path / "stack").read_text()]
    assert "'start':" in shown[0]
    shown += [repr([process.cmdline(), process.environ()]) for process in started_processes()]
    shown += [repr(task.get_stack()[0].f_locals) for task in asyncio.all_tasks() - {asyncio.current_task()}]

    for setup in (lambda _: None, partial(child_app.fail, how="error"), partial(child_app.fail, how="crash")):
        with pytest.raises(Exception, match="top level|no weights|code 4") as caught:
            await parent.start_processes(setup, 1)
        shown += [repr(entry.locals) for entry in caught.traceback[1:]]
    assert not [text for text in shown if any(secret in text for secret in secrets)]


@pytest.mark.slow
def test_a_blocking_node_starts_and_closes_children():
    with sync.Node("shop", config=QUICK) as node:
        children = node.start_processes(serve, 1)
        assert isinstance(children, sync.Processes)
        [child] = children.nodes
        assert node.start_on(child, Worker).call(Worker.pid) != os.getpid()
        children.close()
        assert (children.nodes, started_processes()) == ([], [])

        node.start_processes(serve, 1)  # these close with the node
    assert not started_processes()
