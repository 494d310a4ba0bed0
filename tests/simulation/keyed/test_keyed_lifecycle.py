"""Starting, stopping and moving actors by key: time limits, lost timers and retries."""

import asyncio
from contextlib import suppress

import pytest

from clusterkit import (
    CallTimeout,
    ConfigError,
    DeadLetter,
    GenServer,
    GivenUp,
    NoQuorum,
    ServerDown,
    TooManyActors,
    call,
)
from clusterkit.runtime import now
from tests.support.carts import Cart, actor_ring, key_owned_by

pytestmark = pytest.mark.simulation(seed=1)


def hanging_class(callback, how, release):
    runs = []

    async def hang(self, *_):
        runs.append(self)
        if len(runs) > 1:
            return
        if how == "twice":
            try:
                await release.wait()
            finally:
                await release.wait()
        while not release.is_set():
            with suppress(asyncio.CancelledError if how == "stubborn" else ()):
                await release.wait()
        self.items["late"] = 1

    return type("Hanging", (Cart,), {callback: hang})


@pytest.mark.parametrize("how", ["once", "twice", "stubborn"])
async def test_an_init_that_hangs_fails_its_callers_and_the_key_starts_again(how):
    cls = hanging_class("init", how, release := asyncio.Event())
    async with actor_ring(cls, "az", init_timeout=10) as sim:
        cart, began = sim["z"].actors(cls).with_(timeout=60)["ada"], now()
        with pytest.raises(CallTimeout, match=r"init of Hanging\['ada'\].*init_timeout of 10 s") as caught:
            await cart.add("pear")
        assert (caught.value.executed, 10 <= now() - began < 14) == ("no", True)
        assert await cart.add("pear") == 1
        release.set()
        await asyncio.sleep(1)
        assert await cart.read() == {"pear": 1}


@pytest.mark.parametrize("how", ["once", "twice", "stubborn"])
async def test_a_terminate_that_hangs_is_cancelled(how, caplog):
    cls = hanging_class("terminate", how, release := asyncio.Event())
    async with actor_ring(cls, "a", terminate_timeout=10, idle_timeout=1, save="after") as sim:
        cart = sim["a"].actors(cls)["ada"]
        await cart.add("pear")
        await asyncio.sleep(15)
        assert await cart.add("pear") == 2
        release.set()
        await asyncio.sleep(5)
        assert await cart.read() == {"pear": 2}
    assert caplog.text.count("terminate_timeout of 10 s") >= 1


async def test_a_slow_init_and_terminate_finish_by_default():
    class Slow(Cart):
        async def init(self):
            await asyncio.sleep(100)

        async def terminate(self, reason):
            await asyncio.sleep(100 * ("stopped" not in self.items))
            self.items["stopped"] = 1

    async with actor_ring(Slow, "a", idle_timeout=1) as sim:
        cart = sim["a"].actors(Slow).with_(timeout=300)["ada"]
        await cart.read()
        await asyncio.sleep(3)
        assert await cart.read() == {"stopped": 1}


class Lobby(Cart):
    @call
    async def open(self, delay: float, then: str = "") -> None:
        timer = self.send_after(delay, "close")
        if then == "cancel":
            timer.cancel()
        elif then:
            await self.add_and(then)

    def handle_info(self, info):
        pass


async def test_a_timer_that_is_lost_in_a_move_is_reported(caplog):
    async with actor_ring(Lobby, "abz") as sim:
        lobbies, dead = sim["z"].actors(Lobby), []
        (node := sim["b"]).on(DeadLetter, dead.append)
        plans = {"one": (60, ""), "two": (60, ""), "fired": (0, ""), "a": (60, "cancel"), "b": (60, "delete")}
        for prefix, plan in (plans | {"c": (60, "stop")}).items():
            with suppress(ServerDown):
                await lobbies[key_owned_by(lobbies, "b", prefix)].open(*plan)
            await asyncio.sleep(0.01)
        await sim.stop("b")
        assert sorted(letter.target[:10] for letter in dead) == ["Lobby['one", "Lobby['two"]
        assert node.kernel.dead_letters["timer_cancelled"] == 2
    assert caplog.text.count("the timer 'close' was cancelled") == 1


class Seat(GenServer):
    fired: int

    @call
    async def start(self, how: str) -> int:
        self._timer = getattr(self, how)(600, "release")
        return self.fired

    @call
    async def cancel(self) -> None:
        self._timer.cancel()

    @call
    async def read(self) -> int:
        return self.fired

    def handle_info(self, info):
        self.fired += 1


def running_seats(node):
    return sorted(actor.name.split("'")[1] for actor in node.inspect() if actor.kind == "Seat")


async def test_a_pending_send_after_keeps_a_quiet_actor_running_and_a_repeating_timer_does_not():
    async with actor_ring(Seat, "a") as sim:
        seats = (node := sim["a"]).actors(Seat)
        for key, how in {"once": "send_after", "repeating": "every", "cancelled": "send_after"}.items():
            await seats[key].start(how)
        await seats["cancelled"].cancel()
        await asyncio.sleep(500)
        assert running_seats(node) == ["once"]
        await asyncio.sleep(800)
        assert not running_seats(node)
        assert [await seats[key].read() for key in ("once", "repeating", "cancelled")] == [1, 0, 0]
        assert node.kernel.dead_letters["timer_cancelled"] == 1


async def test_a_repeating_timer_makes_room_last_and_a_pending_send_after_never():
    async with actor_ring(Seat, "a", max_actors=3) as sim:
        seats = (node := sim["a"]).actors(Seat)
        await seats["once"].start("send_after")
        await seats["repeating"].start("every")
        await seats["plain"].read()
        for key, running in {"second": ["repeating"], "third": ["third"]}.items():
            await asyncio.sleep(2)
            await seats[key].start("send_after")
            await asyncio.sleep(2)
            assert running_seats(node) == sorted(["once", "second", *running])
        assert node.kernel.dead_letters["timer_cancelled"] == 1
        with pytest.raises(TooManyActors):
            await seats["fourth"].read()
        await asyncio.sleep(610)
        assert [await seats[key].read() for key in ("once", "fourth")] == [1, 0]


class Watcher(GenServer):
    trap_exit = True

    @call
    async def watch(self, how: str) -> None:
        session = self.node.ref(GenServer, "nobody" if how == "fired" else "session", on="z")
        if how == "link":
            self.link(session)
        elif how == "nodes":
            self.monitor_nodes()
        elif how == "removed":
            self.demonitor(self.monitor(session))
        else:
            self.monitor(session)

    def handle_info(self, info):
        pass


@pytest.mark.parametrize("why", ["idle", "move"])
async def test_lost_monitors_and_links_are_reported(why, caplog):
    async with actor_ring(Watcher, "abz", idle_timeout=2 if why == "idle" else 60) as sim:
        watchers, dead = sim["z"].actors(Watcher), []
        (node := sim["b"]).on(DeadLetter, dead.append)
        await sim.run("z", sim["z"].start(Watcher(), name="session"))
        for how in ("one", "two", "link", "nodes", "fired", "removed"):
            await watchers[key_owned_by(watchers, "b", how)].watch(how)
        await asyncio.sleep(0.1)
        await (sim.stop("b") if why == "move" else asyncio.sleep(5))
        assert sorted(letter.target[9:12] for letter in dead) == ["lin", "nod", "one", "two"]
        assert node.kernel.dead_letters["monitor_cancelled"] == 4
    assert caplog.text.count("the monitor of session on z was cancelled") == 1


@pytest.mark.parametrize("handler", ["add_beside", "add_deferred"])
@pytest.mark.parametrize(("options", "expected"), [({}, ServerDown), ({"move_timeout": 30}, int)])
async def test_a_joining_member_waits_for_move_timeout(handler, options, expected):
    async with actor_ring(Cart, "abcz", **options) as sim:
        carts = sim["z"].actors(Cart).with_(timeout=60)
        cart = carts[key_owned_by(carts, "c")]
        await sim.stop("c")
        streaming = asyncio.gather(getattr(cart, handler)("pear", 20), return_exceptions=True)
        await asyncio.sleep(1)
        await sim.start("c")
        await asyncio.sleep(1)
        assert await cart.where() == "c"
        assert type((await streaming)[0]) is expected
        assert await cart.read() == ({"pear": 1} if expected is int else {})


async def test_retry_outlasts_a_pause_after_crashes_and_options_are_kept():
    async with actor_ring(Cart, "az") as sim:
        carts = sim["z"].actors(Cart)
        for _ in range(3):
            await carts["ada"].crash()
        with pytest.raises(GivenUp):
            await carts.with_(retry=50).with_(retry=0)["ada"].read()
        assert await carts.with_(retry=50).with_(timeout=30)["ada"].add("pear", 10) == 1
        with pytest.raises(CallTimeout):
            await carts.with_(timeout=1).with_(retry=3)["ada"].add("pear", 2)
        assert await carts["ada"].read() == {"pear": 2}
        with pytest.raises(ConfigError, match="retry is -1"):
            carts.with_(retry=-1)


@pytest.mark.parametrize("error", [NoQuorum, GivenUp])
@pytest.mark.parametrize("caller", "az")
async def test_retry_never_runs_a_handler_twice(error, caller):
    class Nested(Cart):
        @call
        async def pay(self) -> None:
            await self.add("paid")
            raise error("from something that the handler has called")

    async with actor_ring(Nested, "az") as sim:
        cart = sim[caller].actors(Nested).with_(retry=3)["ada"]
        with pytest.raises(error):
            await cart.pay()
        assert await cart.read() == {"paid": 1}
