"""The background loop, and the node that all users in a process share."""

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusterkit import ConfigError, StateError, UsageError
from clusterkit.sync import loop
from clusterkit.sync.shared import SharedNode


@pytest.fixture(autouse=True)
def groups(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "groups"))


async def current_loop():
    return asyncio.get_running_loop()


async def itself(node):
    return node


def test_threads_and_other_loops_reach_the_same_loop():
    with ThreadPoolExecutor(4) as pool:
        loops = set(pool.map(lambda _: loop.run(current_loop()), range(8)))
        loops |= set(pool.map(lambda _: asyncio.run(loop.arun(current_loop())), range(8)))
    assert loops == {loop.run(loop.arun(current_loop()))}


@pytest.mark.parametrize("error", [KeyError("k"), SystemExit(3), KeyboardInterrupt()])
def test_an_error_reaches_the_caller_and_the_loop_continues(error):
    async def fail():
        raise error

    with pytest.raises(type(error)):
        loop.run(fail())
    assert loop.run(current_loop()).is_running()


async def test_a_blocking_call_from_a_running_loop_is_refused():
    async def nested():
        return loop.run(current_loop(), may_block_loop=True)

    with pytest.raises(UsageError, match="running event loop"):
        loop.run(current_loop())
    assert loop.run(current_loop(), may_block_loop=True) is not asyncio.get_running_loop()
    with pytest.raises(UsageError, match="itself"):
        await loop.arun(nested())


async def wait_forever(started, cancelled):
    try:
        started()
        await asyncio.Event().wait()
    finally:
        cancelled.set()


def test_ctrl_c_cancels_the_coroutine():
    cancelled, main = threading.Event(), threading.get_ident()
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            loop.run(wait_forever(lambda: signal.pthread_kill(main, signal.SIGINT), cancelled))
    finally:
        signal.signal(signal.SIGINT, before)
    assert cancelled.wait(30)


async def test_cancelling_the_caller_cancels_the_coroutine():
    started, cancelled = threading.Event(), threading.Event()
    caller = asyncio.create_task(loop.arun(wait_forever(started.set, cancelled)))
    assert await asyncio.to_thread(started.wait, 30)
    caller.cancel()
    assert await asyncio.to_thread(cancelled.wait, 30)


def test_users_share_one_node_until_the_last_one_closes(tmp_path):
    plain, with_state = SharedNode("shop"), SharedNode("shop", state_dir=tmp_path / "state")
    with ThreadPoolExecutor(4) as pool:
        (node,) = set(pool.map(lambda shared: shared.run(itself), [plain, with_state] * 4))
    assert (tmp_path / "state").is_dir()
    plain.close()
    with pytest.raises(UsageError):
        plain.run(itself)
    assert not node.kernel.closed
    with_state.close()
    assert node.kernel.closed


def test_conflicting_and_invalid_settings_are_refused(tmp_path):
    first = SharedNode("shop", cookie="the first of two cookies")
    with pytest.raises(ConfigError, match="cookie=") as refused:
        SharedNode("shop", cookie="the second of two cookies")
    assert "of two cookies" not in str(refused.value)
    with pytest.raises(ConfigError, match="databse"):
        SharedNode("shop", databse="sqlite:///shop.db")
    with pytest.raises(ConfigError):
        SharedNode("no spaces")
    first.run(itself)
    with pytest.raises(ConfigError, match="state_dir="):
        SharedNode("shop", state_dir=tmp_path)
    first.close()
    SharedNode("shop", cookie="the second of two cookies").close()


def test_a_failed_opening_is_tried_again(tmp_path):
    (tmp_path / "groups").mkdir(mode=0o700)
    (tmp_path / "groups/shop").mkdir()
    (tmp_path / "groups/shop").chmod(0o777)
    shared = SharedNode("shop")
    with pytest.raises(StateError):
        shared.run(itself)
    (tmp_path / "groups/shop").chmod(0o700)
    assert shared.run(itself).id.name == "shop-1"
    shared.close()
