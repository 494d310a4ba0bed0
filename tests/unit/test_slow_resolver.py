"""An answer that came too late for one attempt serves the next ones, while the resolver stays slow."""

import asyncio
import socket
import threading

import pytest

from clusterkit import runtime
from tests.conftest import eventually


class Resolver:
    def __init__(self):
        self.address, self.asked, self.answers = "10.0.0.1", threading.Event(), threading.Event()
        self.system = runtime._System()

    def look_up(self, host, port, flags=0):
        if flags:
            raise socket.gaierror
        self.asked.set()
        self.answers.wait(60)
        return [(0, 0, 0, "", (self.address, port))]

    async def resolve(self):
        return (await self.system.resolve("seed.test", 1))[0][0]

    async def resolve_slowly(self):
        self.answers.clear()
        asyncio.get_running_loop().call_later(0.1, self.answers.set)
        return await self.resolve()


@pytest.fixture
async def resolver(monkeypatch):
    """It has answered one look-up too late, and the name has moved since."""
    resolver = Resolver()
    monkeypatch.setattr(runtime, "_look_up", resolver.look_up)
    monkeypatch.setattr(runtime, "_SLOW_LOOK_UP", 0.001)
    attempt = asyncio.ensure_future(resolver.resolve())
    await eventually(resolver.asked.is_set)
    attempt.cancel()
    resolver.answers.set()
    await eventually(lambda: resolver.system._late_answers)
    resolver.address = "10.0.0.2"
    yield resolver
    resolver.answers.set()


async def test_a_late_answer_is_used_while_the_resolver_is_slow(resolver):
    resolver.answers.clear()
    assert [await resolver.resolve(), await resolver.resolve()] == ["10.0.0.1"] * 2


async def test_a_prompt_answer_wins_and_is_not_kept(resolver, monkeypatch):
    with monkeypatch.context() as patient:
        patient.setattr(runtime, "_SLOW_LOOK_UP", 60)
        assert await resolver.resolve() == "10.0.0.2"
    resolver.address = "10.0.0.3"
    assert await resolver.resolve_slowly() == "10.0.0.3"


async def test_a_late_answer_expires(resolver, monkeypatch):
    later = runtime.machine_time() + 61
    monkeypatch.setattr(runtime, "machine_time", lambda: later)
    assert await resolver.resolve_slowly() == "10.0.0.2"
