"""The driver carries out the membership's effects (frames, verdicts, timer, state file) and feeds it link events."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from clusterkit import Node
from clusterkit.base.identity import NodeId
from clusterkit.core.disk.state_file import StateFile
from clusterkit.core.gossip.driver import MembershipDriver
from clusterkit.core.gossip.members import MemberUp, State
from clusterkit.core.gossip.protocol.events import (
    Effect,
    Insert,
    Notify,
    Remove,
    RingEntered,
    Send,
    SetReady,
    SetWeight,
    Stopped,
)
from clusterkit.core.gossip.protocol.membership import Membership
from clusterkit.core.gossip.protocol.messages import FullState, ProbeAck, unpack
from clusterkit.core.gossip.replication.frames import MembershipVerdict
from clusterkit.core.gossip.state_directory import StateDirectory
from clusterkit.core.kernel.events import DeadLetter
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.wire.channel import Reason
from clusterkit.errors import AuthFailed, NotInRing, OldIncarnation, PeerLeaving, UsageError, WrongRing
from clusterkit.runtime import wall_time
from tests.conftest import eventually
from tests.unit.gossip.kernels import PORT, Floors

pytestmark = pytest.mark.simulation


@contextlib.asynccontextmanager
async def driving(
    kernel: Kernel, store: StateFile | None = None, told: Callable[[Effect], object] = lambda effect: None
) -> AsyncIterator[MembershipDriver]:
    """Provide a started driver."""
    membership = Membership(kernel.id, Random(1), wall_time)
    driver = kernel.inbound.ring = MembershipDriver(
        kernel, membership, StateDirectory(store), lambda effect: (told(effect), None)[1]
    )
    driver.step(RingEntered())
    try:
        yield driver
    finally:
        kernel.inbound.ring = None
        await driver.aclose(save=False)


async def linked(floors: Floors, driver: MembershipDriver) -> Node:
    """Start node b and wait until the driver's node is linked to it."""
    b = await floors.node("b")
    driver.step(Insert(b.id))
    await eventually(lambda: driver.membership.members["b"].node.incarnation and b.ring.has("a"))
    return b


async def test_any_record_of_a_member_stands_in_for_its_answers(monkeypatch):
    def send_no_answers(driver, link, message, send=MembershipDriver._send):
        if not isinstance(message, ProbeAck):
            send(driver, link, message)

    async with Floors() as floors:
        kernel, told = await floors.kernel("a"), []
        async with driving(kernel, told=told.append) as driver:
            b = await linked(floors, driver)
            await asyncio.sleep(1)
            told.clear()
            monkeypatch.setattr(MembershipDriver, "_send", send_no_answers)
            for _ in range(1_000):  # more often than the detector ticks
                await b.kernel.links.get("a").alive(1.0)  # a record that is no ring message
                await asyncio.sleep(0.005)
            assert told == []


async def test_driver_links_to_a_member_and_marks_it_down_after_a_crash() -> None:
    async with Floors() as floors:
        kernel, told = await floors.kernel("a"), list[Effect]()
        async with driving(kernel, told=told.append) as driver:
            b = await linked(floors, driver)
            assert {type(effect) for effect in told} >= {Notify}
            link = kernel.links.get("b")
            assert link is not None
            floors.world.crash("b", reset=True)
            await eventually(lambda: driver.membership.members["b"].state is State.DOWN)
            assert link.down
            assert link.why == "connection refused"
            assert b.id.name == "b"


async def test_removed_member_leaves_the_ring_and_its_link_ends() -> None:
    async with Floors() as floors:
        kernel = await floors.kernel("a")
        async with driving(kernel) as driver:
            b = await linked(floors, driver)
            driver.step(Remove("b"))
            await eventually(lambda: not b.ring.id and kernel.links.get("b") is None)


async def test_member_reinserted_before_its_link_ends_rejoins() -> None:
    async with Floors() as floors:
        kernel = await floors.kernel("a")
        async with driving(kernel) as driver:
            b = await linked(floors, driver)
            driver.step(Remove("b"))
            driver.step(Insert(b.id))
            await eventually(lambda: b.ring.id and driver.membership.members["b"].ready, timeout=20)
            assert driver.membership.members["b"].state is State.ALIVE


async def test_event_caused_by_a_callback_follows_the_event_that_triggered_it() -> None:
    async with Floors() as floors:
        kernel, told = await floors.kernel("a"), list[str]()
        async with driving(kernel) as driver:

            def follow(effect: Effect) -> None:
                if isinstance(effect, Notify):
                    event = effect.event
                    if isinstance(event, MemberUp) and event.member.name == "b":
                        driver.step(SetReady(False))
                    told.append(f"{type(event).__name__} {event.member.name}")

            driver._upward = follow
            await linked(floors, driver)
            assert told.index("MemberUp b") < told.index("MemberUpdated a")
            with pytest.raises(UsageError):
                driver.step(Remove("nobody"))
            driver.step(SetWeight("a", 3))
            assert driver.membership.members["a"].weight == 3


async def test_a_frame_that_cannot_be_read_is_a_dead_letter_and_the_link_stays() -> None:
    async with Floors() as floors:
        kernel, dead = await floors.kernel("a"), list[DeadLetter]()
        kernel.events.on(DeadLetter, dead.append)
        async with driving(kernel) as driver:
            b = await linked(floors, driver)
            assert b._kernel is not None
            link = b._kernel.links.get("a")
            assert link is not None
            b._kernel.send_ring(link, b"\xc1")
            await eventually(lambda: dead)
            assert "invalid ring message" in dead[0].reason
            assert link.open


@pytest.mark.parametrize(
    ("error", "down"),
    [
        (ConnectionRefusedError("refused"), True),
        (WrongRing("it is in ring 'other'"), True),
        (NotInRing("it is in no ring"), True),
        (TimeoutError("no answer"), False),
        (PeerLeaving("it is leaving"), False),
        (AuthFailed("another cookie"), False),
    ],
)
async def test_which_failures_of_a_dial_prove_that_a_member_is_gone(error: Exception, down: bool) -> None:
    async with Floors() as floors, driving(await floors.kernel("a")) as driver:
        nobody = NodeId("nobody", floors.world.network("nobody").host, PORT)
        driver.step(Insert(nobody))
        driver.unreached(nobody, error)  # type: ignore[arg-type]
        member = driver.membership.members["nobody"]
        assert (member.state, member.verdict) == (State.DOWN, str(error) if down else None)


async def test_peer_that_knows_a_later_incarnation_supersedes_this_node() -> None:
    async with Floors() as floors:
        kernel, told = await floors.kernel("a"), list[Effect]()
        async with driving(kernel, told=told.append) as driver:
            b = await linked(floors, driver)
            driver.unreached(b.id, OldIncarnation("a later one is known", 0))
            assert driver.membership.stopped is None
            driver.unreached(b.id, OldIncarnation("a later one is known", 1 << 40))
            assert Stopped(MembershipVerdict.SUPERSEDED) in told


async def test_leave_goodbye_removes_the_member_and_drop_goodbye_does_not() -> None:
    async with Floors() as floors:
        kernel = await floors.kernel("a")
        async with driving(kernel) as driver:
            await linked(floors, driver)
            link = kernel.links.get("b")
            assert link is not None
            driver.link_parted(link, Reason.DROP)
            assert driver.membership.members["b"].state is State.ALIVE
            driver.link_parted(link, Reason.LEAVE)
            assert "b" not in driver.membership.members


async def test_closed_driver_ignores_events() -> None:
    async with Floors() as floors:
        kernel = await floors.kernel("a")
        async with driving(kernel) as driver:
            driver.step(Insert(NodeId("before", "10.0.0.8", PORT)))
            await driver.aclose(save=False)
            driver.step(Insert(NodeId("x", "10.0.0.9", PORT)))
            assert set(driver.membership.members) == {"a", "before"}
            assert kernel.links.get("x") is None


async def test_permanent_refusal_by_a_peer_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with Floors() as floors:
        kernel = await floors.kernel("a")
        async with driving(kernel) as driver:
            await linked(floors, driver)
            link = kernel.links.get("b")
            assert link is not None
            with caplog.at_level(logging.WARNING, "clusterkit.ring"):
                driver.link_refused(link, WrongRing("it is in ring 'other'"))
            assert "node b refuses this node: it is in ring 'other'" in caplog.text


# -- the state file


async def test_ring_state_is_saved_after_a_change_and_on_close(tmp_path: Path) -> None:
    with contextlib.closing(StateFile.open(tmp_path / "state", "a")) as store:
        async with Floors() as floors:
            kernel = await floors.kernel("a")
            async with driving(kernel, store) as driver:
                driver.step(Insert(NodeId("x", "10.0.0.9", PORT)))
                await eventually(lambda: store.saved is not None)
                driver.step(Insert(NodeId("y", "10.0.0.9", PORT)))
                await driver.aclose(save=True)
            saved = store.saved
            assert saved is not None
            message = unpack(saved.state)
            assert isinstance(message, FullState)
            assert sorted(message.full.entries) == ["a", "x", "y"]
            assert (saved.ring_id, saved.incarnation) == ("test", 10)


# -- a ring that is too large


async def test_oversized_state_is_logged_and_later_sends_still_work(caplog: pytest.LogCaptureFixture) -> None:
    async with Floors() as floors:
        kernel = await floors.kernel("a")
        async with driving(kernel) as driver:
            await linked(floors, driver)
            full = driver.membership.ring.full()
            too_large = replace(full, fences={f"gone-{number}": 1 for number in range(40_000)})
            driver._carry_out(Send("b", FullState(too_large)))
            assert "too large to send to b" in caplog.text
            driver._carry_out(Send("b", FullState(full)))
            assert caplog.text.count("too large") == 1
