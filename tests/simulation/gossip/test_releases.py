"""A member learns each peer's release, and refuses one that is too old. A node named like "v0.11.0" imitates that version."""

import asyncio
import logging
from dataclasses import replace

import pytest

from clusterkit import MemberJoined, VersionMismatch
from clusterkit.base.version import RELEASE
from clusterkit.core.gossip.driver import MembershipDriver
from clusterkit.core.gossip.protocol.events import LinkOpened, MessageReceived
from clusterkit.core.gossip.protocol.messages import Hello
from clusterkit.core.gossip.release_check import ReleaseCheck
from clusterkit.core.kernel.inbound import COMMAND_SERVER
from clusterkit.core.transport.links import Links
from clusterkit.node.admin.server import CommandServer
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seeds=3)


@pytest.fixture(autouse=True)
def asked(monkeypatch):
    """Make the imitated nodes name their version only when asked. Returns who has asked whom."""
    create, describe, ask, questions = Links.__init__, CommandServer._describe_self, ReleaseCheck._ask, []

    def create_unmarked(links, me, *arguments):
        create(links, me, *arguments)
        if me.name.startswith("v"):
            links.me = replace(links.me, release="")
            links.release_of = lambda _: RELEASE

    def describe_old(server):
        name = server.node.id.name
        return describe(server) | ({"version": name[1:]} if name.startswith("v") else {})

    def note(check, peer):
        questions.append((check._kernel.id.name, peer.name))
        return ask(check, peer)

    monkeypatch.setattr(Links, "__init__", create_unmarked)
    monkeypatch.setattr(CommandServer, "_describe_self", describe_old)
    monkeypatch.setattr(ReleaseCheck, "_ask", note)
    return questions


def errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


async def test_members_of_this_release_ask_no_question(asked):
    async with SimCluster(3) as sim:
        assert sim["a"].kernel.links.release_of(sim["b"].id) == RELEASE == sim["b"].kernel.links.release_of(sim["a"].id)
    assert not asked


@pytest.mark.parametrize("names", [["a", "v0.12.0"], ["v0.12.0", "a"]])
async def test_a_member_of_the_previous_release_is_asked_once_in_each_incarnation(names, asked):
    async with SimCluster(names) as sim:
        sim.partition("a", "v0.12.0", reset=True)
        await asyncio.sleep(1)
        sim.heal()
        await sim.settle()
        assert asked == [("a", "v0.12.0")]
        await sim.restart("v0.12.0")
        await sim.settle()
        assert (len(asked), len(sim["a"].ring.alive)) == (2, 2)


@pytest.mark.slow
async def test_a_ring_of_32_forms_when_half_of_it_runs_the_previous_release(asked, caplog):
    old, new = [f"v0.12.{number}" for number in range(16)], [f"new-{number}" for number in range(16)]
    async with SimCluster([name for pair in zip(old, new, strict=True) for name in pair]) as sim:
        await sim.settle(strict=True)
        assert {len(sim[name].ring.alive) for name in (*old, *new)} == {32}
        assert sorted(asked) == sorted((asker, peer) for asker in new for peer in old)
    assert not errors(caplog)


async def test_the_messages_that_have_waited_for_the_answer_are_handled_in_order(monkeypatch):
    step, heard = MembershipDriver.step, []

    def note(driver, event):
        if isinstance(event, LinkOpened | MessageReceived) and event.name == "v0.12.0":
            heard.append(type(getattr(event, "message", event)))
        step(driver, event)

    monkeypatch.setattr(MembershipDriver, "step", note)
    async with SimCluster(["a"]) as sim:
        await sim.start("v0.12.0")
        assert heard[:2] == [LinkOpened, Hello]


async def test_joining_a_ring_that_is_too_old_raises_the_upgrade_step():
    async with SimCluster(["v0.11.0", "v0.9.0"]) as sim:
        with pytest.raises(VersionMismatch, match=r"runs clusterkit 0\.(11|9)\.0: upgrade all members to 0\.12 first"):
            await sim.start("new")
        assert sim["v0.11.0"].ring.member("new") is None


async def test_a_node_that_is_too_old_never_becomes_a_member(caplog):
    async with SimCluster(["a"]) as sim:
        joined = []
        sim["a"].ring.on(MemberJoined, joined.append)
        with pytest.raises(VersionMismatch, match=r"upgrade-all-members-to-0\.12-first"):
            await sim.start("v0.11.0")
        await asyncio.sleep(30)
        assert (joined, len(sim["a"].ring)) == ([], 1)
    [error] = errors(caplog)
    assert "'v0.11.0' runs clusterkit 0.11.0" in error


@pytest.mark.parametrize(("name", "members"), [("v0.11.0", 1), ("v0.12.0", 2)])
async def test_silence_admits_nobody_and_the_question_is_repeated(name, members, asked):
    async with SimCluster([name]) as sim:
        new = await sim.start("new", seeds=[])
        await sim[name].suspend(COMMAND_SERVER)
        meeting = asyncio.create_task(new.ring.meet(sim.address(name), timeout=60))
        await asyncio.sleep(25)
        assert (len(new.ring), len(asked) > 1) == (1, True)

        await sim[name].resume(COMMAND_SERVER)
        await asyncio.gather(meeting, return_exceptions=True)
        assert len(new.ring) == members


async def test_a_member_that_is_too_old_stays_apart_if_the_previous_release_has_admitted_it(caplog, monkeypatch):
    monkeypatch.setattr(Links, "learn_release", _unless_imitated(Links.learn_release))
    async with SimCluster(["v0.12.0", "v0.11.0"]) as sim:
        new = await sim.start("new", seeds=["v0.12.0"])
        await asyncio.sleep(60)
        assert not new.kernel.links.get("v0.11.0").open
        assert len(sim["v0.12.0"].ring.alive) == 3
        await sim.stop("v0.11.0")
    assert len(errors(caplog)) == 1


def _unless_imitated(method):
    return lambda links, *arguments: None if links.me.name.startswith("v") else method(links, *arguments)
