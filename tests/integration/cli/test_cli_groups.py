"""``clusterkit --group``: the local nodes of a group can be queried without giving a port or a cookie."""

import asyncio
import json
import signal
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from clusterkit import Node, connect
from clusterkit.cli.ask.follow import CONNECTED, DISCONNECTED, MISSED, Event, ReconnectingSession, follow
from clusterkit.cli.ask.session import client_of
from clusterkit.cli.ask.settings import Settings
from tests.conftest import eventually
from tests.integration.cli.cli_runs import Ran, Run, run_all
from tests.integration.gossip.test_groups import SOON, folder, worker
from tests.support.forked import Process

__all__ = ["folder"]  # a fixture that keeps the groups of this test apart


async def typed(folder: Path, *lines: str, terminal: bool = False, **variables: str) -> list[Ran]:
    """Run command lines side by side."""
    environ = {"CLUSTERKIT_LOCAL_DIR": str(folder), "HOME": str(folder.parent), "NO_COLOR": "1"} | variables
    return await asyncio.to_thread(run_all, [Run(line.split(), environ, terminal, cap=SOON) for line in lines])


def data_of(ran: Ran) -> Any:
    assert ran.code == 0, ran
    return json.loads(ran.out)["data"]


async def end(workers: Mapping[str, Process]) -> None:
    for process in workers.values():
        if process.returncode is None:
            process.kill()
        await process.wait()


@pytest.mark.slow
async def test_a_group_query_uses_another_worker_if_the_first_hangs_or_is_killed(folder: Path) -> None:
    workers = {name: process for process, name in await asyncio.gather(*(worker() for _ in range(3)))}
    try:
        pinged, third, found, unknown, stranger = await typed(
            folder,
            "--group chat ping",
            "ping --group chat -I chat-3",
            "--group chat topics room",
            "--group shop status",
            "--group chat -I chat-7 ping",
        )
        assert (data_of(pinged)["name"], data_of(third)["name"]) == ("chat-1", "chat-3")
        [room] = data_of(found)["topics"]
        rows = [(each["name"], each["node"], each["unread"], each["missed"]) for each in room["subscribers"]]
        assert rows == [(name, name, 0, 0) for name in sorted(workers)]
        assert json.loads(unknown.out)["error"]["message"] == (
            "no node of group 'shop' runs on this machine; groups here: chat"
        )
        assert (unknown.code, stranger.code) == (3, 6)
        assert "its nodes here: chat-1, chat-2, chat-3" in stranger.out

        workers["chat-1"].send_signal(signal.SIGSTOP)
        [hung] = await typed(folder, "-t 20 ping", CLUSTERKIT_GROUP="chat")
        assert data_of(hung)["name"] == "chat-2"
        workers["chat-1"].kill()
        await workers["chat-1"].wait()
        [after] = await typed(folder, "--group chat ping")
        assert data_of(after)["name"] == "chat-2"
        assert sorted(each.name for each in folder.joinpath("chat").iterdir()) == ["1", "2", "3", "cookie", "lock"]
        again, name = await worker()
        workers[name] = again
        assert name == "chat-1"  # the queries did not occupy its slot
    finally:
        await end(workers)


async def test_a_group_with_an_explicit_cookie_requires_that_cookie(folder: Path) -> None:
    cookie = "the cookie of this test"
    async with Node("chat", cookie=cookie), Node("chat", cookie=cookie):
        given, none = await asyncio.gather(
            typed(folder, "--group chat ping", CLUSTERKIT_COOKIE=cookie), typed(folder, "--group chat ping")
        )
        assert data_of(given[0])["ring"] == "chat"
        assert none[0].code == 5


async def test_monitor_fails_over_to_another_node_of_the_group(folder: Path) -> None:
    seen: list[Event] = []
    first = await Node("chat").open()
    async with Node("chat") as other:
        given = await asyncio.to_thread(client_of, Settings(group="chat", timeout=SOON))
        wire = ReconnectingSession(given, SOON)
        following = asyncio.create_task(follow(wire, seen.append))
        try:
            await eventually(lambda: bool(seen), SOON)
            await first.aclose()
            await eventually(lambda: MISSED in [each["type"] for each in seen], SOON)
        finally:
            following.cancel()
            await asyncio.wait({following})
            await wire.aclose()
        connections = [each for each in seen if each["type"] in (CONNECTED, DISCONNECTED, MISSED)]
        assert [each["type"] for each in connections] == [CONNECTED, DISCONNECTED, CONNECTED, MISSED]
        assert (connections[2]["node"], connections[2]["restarted"]) == (other.id.name, False)


async def test_a_group_folder_accessible_to_other_users_is_refused(folder: Path) -> None:
    folder.mkdir(mode=0o700)
    (folder / "chat").mkdir()
    (folder / "chat").chmod(0o755)
    [refused] = await typed(folder, "--group chat ping")
    assert (refused.code, "mode 0700" in refused.out) == (1, True)


async def test_locks_free_reports_the_freed_record_or_an_unknown_name(folder: Path) -> None:
    async def job() -> None:
        pass

    async with Node("chat") as node, node.lock("report"):
        await node.once("nightly:1", job)
        done, unknown = await typed(
            folder, "--group chat -o table locks --free nightly:1", "--group chat -o table locks --free reprot"
        )
        assert (done.code, done.out.splitlines()[0]) == (0, "forgot that nightly:1 is done")
        assert unknown.code == 1
        assert "no such lock: 'reprot'" in unknown.err
        assert [each["name"] for each in await node.locks.list()] == ["report"]


async def test_locks_free_fails_if_no_holder_has_lost_the_lock(folder: Path) -> None:
    async with Node("chat"), connect("chat") as client, client.lock("report") as lock:
        [refused] = await typed(folder, "--group chat locks --free report")
        assert (refused.code, json.loads(refused.out)["error"]["code"]) == (1, "refused")
        lock.check()
