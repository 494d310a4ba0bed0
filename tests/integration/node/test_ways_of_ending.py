"""Real processes handle their accepted casts however a node's block ends, and `clusterkit leave` awaits a hand-over."""

import asyncio
import os
import subprocess
import sys

import pytest

from clusterkit import Config, Node
from tests.conftest import COOKIE

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, signal, sys
from clusterkit import GenServer, Node, cast
signal.signal(signal.SIGINT, signal.default_int_handler)
class Slow(GenServer):
    @cast
    async def work(self, number):
        await asyncio.sleep(0.02)
        print("handled", flush=True)
        if number == int(sys.argv[2]):
            asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGINT)
    async def terminate(self, reason):
        print("terminated", flush=True)
async def main():
    async with Node("endings") as node:
        slow = await node.start(Slow())
        for number in range(20):
            await slow.cast(Slow.work, number)
        exec(sys.argv[1])
        await asyncio.Event().wait()
asyncio.run(main())
"""
CTRL_C = "signal.raise_signal(signal.SIGINT)"


def run(folder, end, signal_after=-1):
    line, environ = [sys.executable, "-c", PROGRAM, end, str(signal_after)], {"CLUSTERKIT_LOCAL_DIR": str(folder)}
    return subprocess.run(line, env=os.environ | environ, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.parametrize(("end", "code"), [("sys.exit(0)", 0), ("sys.exit(3)", 3), ("1 / 0", 1), (CTRL_C, -2)])
def test_accepted_casts_are_handled_and_the_exit_code_stays(tmp_path, end, code):
    ended = run(tmp_path, end)
    assert (ended.stdout.split(), ended.returncode) == (["handled"] * 20 + ["terminated"], code), ended.stderr


def test_a_second_ctrl_c_cuts_the_stop_short_and_the_log_counts_the_loss(tmp_path):
    ended = run(tmp_path, CTRL_C, signal_after=4)
    handled = ended.stdout.split().count("handled")
    assert 5 <= handled < 20
    assert any(f"{20 - handled - running} messages for" in ended.stderr for running in (0, 1)), ended.stderr


async def leave(node, *options):
    line = ["-m", "clusterkit", "-H", "127.0.0.1", "-p", str(node.id.port), "-o", "table", "leave", *options]
    process = await asyncio.create_subprocess_exec(
        sys.executable, *line, env=os.environ | {"CLUSTERKIT_COOKIE": COOKIE}, stderr=subprocess.PIPE
    )
    _, errors = await process.communicate()
    return process.returncode, errors.decode()


@pytest.mark.parametrize("remedy", [("--hand-over", "60"), ("--force",)])
async def test_the_command_fails_if_the_hand_over_is_cut_and_names_the_remedies(remedy):
    finished = []

    async def hand_over():
        finished.append(await asyncio.sleep(6))  # longer than the default timeout of a command

    async with (
        Node("a@127.0.0.1:0", cookie=COOKIE) as a,
        Node("b@127.0.0.1:0", cookie=COOKIE, config=Config(drain_timeout=0.5)) as b,
    ):
        await a.ring.join("table")
        await b.ring.join("table", [a.id.address])
        b.ring.before_leave(hand_over)
        code, errors = await leave(b)
        assert (code, b.ring.id, finished) == (1, "table", [])
        assert all(word in errors for word in ("hand_over", "stays in its ring", remedy[0]))

        assert await leave(b, *remedy) == (0, "")
        assert (b.ring.id, len(finished)) == ("", "--hand-over" in remedy)
