"""Hooks around handlers, and the headers that reach them on every path."""

import asyncio
import threading
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta

import pytest

from clusterkit import (
    CallCycle,
    Config,
    ConfigError,
    GenServer,
    NoReply,
    UsageError,
    call,
    cast,
    connect,
    hooks,
    on,
    on_loop,
    sync,
)
from tests.support.nodes import COOKIE, QUICK, eventually

tenant = ContextVar("tenant", default="nobody")
noted = []


def send_tenant(work):
    if tenant.get() != "nobody":
        work.headers["tenant"] = tenant.get()


def set_tenant(work):
    if "tenant" in work.headers:
        tenant.set(work.headers["tenant"])  # never reset


@pytest.fixture(autouse=True)
def tenants():
    noted.clear()
    hooks.on_send(send_tenant)
    hooks.around(set_tenant)


class Desk(GenServer):
    @call
    async def who(self, padding: bytes = b"") -> str:
        await asyncio.sleep(0)
        return tenant.get()

    @call(concurrent=True)
    async def who_later(self) -> str:
        await asyncio.sleep(0.01)
        return tenant.get()

    @call(thread=True)
    def who_in_thread(self) -> list:
        return [tenant.get(), on_loop(tenant.get), threading.get_ident()]

    @call
    async def who_deferred(self) -> str:
        return self.defer(self.caller, self.who())

    @call
    async def ask(self, name: str) -> str:
        return await self.node.ref(Desk, name).call(Desk.who)

    @call
    async def ask_patiently(self, name: str) -> str:
        try:
            async with asyncio.timeout(0.05):
                return await self.node.ref(Desk, name).call(Desk.ask, "desk")
        except TimeoutError:
            return "gave up"

    @call
    async def answer_early(self) -> str:
        await self.reply(self.caller, "early")
        raise NoReply

    @call
    async def fail(self) -> None:
        raise ValueError("declined")

    @cast
    async def note(self, text: str, padding: bytes = b"") -> None:
        noted.append((text, tenant.get()))

    @on("plain")
    def plain(self, _data):
        return tenant.get()

    def handle_call(self, request, frm):
        return tenant.get()


class Reminded(GenServer):
    @call
    async def remind(self) -> None:
        self.set_alarm("now", delay=timedelta(0))

    async def handle_info(self, info):
        noted.append(info.tag)


async def as_tenant(name, send, *args):
    async def run():
        tenant.set(name)
        return await send(*args)

    return await asyncio.create_task(run())


@pytest.fixture(params=["local", "remote", "client"])
async def sender(request, start_node):
    """A node or client, from which the actor "desk" and the keys of `Desk` are on the node "a"."""
    a = await start_node("a")
    b = await start_node("b", seeds=(a,))
    await a.start(Desk(), name="desk")
    a.actors(Desk)
    b.actors(Desk, hold=False)
    if request.param == "client":
        async with connect(b.id.address, cookie=COOKIE, config=QUICK) as client:
            yield client
    else:
        yield a if request.param == "local" else b


async def test_each_handler_sees_the_headers_of_its_own_message(sender):
    ref = sender.ref(Desk, "desk", on="a")
    for desk in (ref.proxy, ref.with_(retry=2).proxy, sender.actors(Desk)["ada"]):
        names = [f"größe-{number}\n" if number % 3 else "nobody" for number in range(30)]
        for method in (desk.who, desk.who_later, desk.who_deferred):
            assert await asyncio.gather(*(as_tenant(name, method) for name in names)) == names
        noted.clear()
        await asyncio.gather(*(as_tenant(name, desk.note, name) for name in names))
        assert await desk.who() == "nobody"
        await eventually(lambda: len(noted) == 30)
        assert sorted(noted) == sorted(zip(names, names, strict=True))
    assert await as_tenant("ada", ref.call, "plain", None) == await as_tenant("ada", ref.call, "unknown") == "ada"


@pytest.mark.parametrize("size", [Config().message_limit - 300, 3 * Config().message_limit])
async def test_messages_in_pieces_keep_their_headers(start_node, size):
    a = await start_node("a")
    desk = (await start_node("b", seeds=(a,))).ref(Desk, "desk", on="a").with_(timeout=30).proxy
    await a.start(Desk(), name="desk")
    name = "x" * 2_000  # with it, even the smaller message does not fit a record
    await as_tenant(name, desk.note, "large", bytes(size))
    assert await as_tenant(name, desk.who, bytes(size)) == name
    assert await desk.who(bytes(size)) == "nobody"
    assert noted == [("large", name)]


async def test_headers_stay_with_their_message_when_connections_break(start_node):
    a = await start_node("a")
    b = await start_node("b", seeds=(a,))
    await a.start(Desk(), name="desk")
    desk = b.ref(Desk, "desk", on="a").with_(timeout=30).proxy
    names = [str(number) if number % 3 else "nobody" for number in range(600)]
    for number, name in enumerate(names):
        await as_tenant(name, desk.note, name)
        if number % 100 == 50:
            link = (a.kernel.links.get("b"), b.kernel.links.get("a"))[number // 100 % 2]
            await eventually(lambda link=link: link.open)
            link.connection.cut("by the test")
    await desk.who()
    assert noted == list(zip(names, names, strict=True))


@pytest.mark.parametrize("text", ["{", "[]", '{"tenant":1}', f'{{"tenant":"{"x" * 3_000}"}}', "[" * 5_000], ids=len)
async def test_a_message_with_invalid_headers_is_handled_without_them(start_node, monkeypatch, text):
    a = await start_node("a")
    desk = (await start_node("b", seeds=(a,))).ref(Desk, "desk", on="a").proxy
    await a.start(Desk(), name="desk")
    monkeypatch.setattr("clusterkit.core.wire.messages._to_json", lambda _headers: text)
    assert await as_tenant("ada", desk.who) == "nobody"


async def test_blocking_code_sends_its_own_context(start_node):
    a = await start_node("a")
    await a.start(Desk(), name="desk")

    def block():
        with sync.connect(a.id.address, cookie=COOKIE) as client:
            tenant.set("ada")
            return client.ref(Desk, "desk", on="a").proxy.who()

    assert await asyncio.to_thread(block) == "ada"


async def test_the_hooks_of_a_threaded_handler_run_in_its_thread(start_node):
    threads = []
    hooks.around(lambda _work: threads.append(threading.get_ident()))
    desk = await (await start_node("a")).start(Desk())
    assert await as_tenant("ada", desk.proxy.who_in_thread) == ["ada", "ada", *threads]


async def test_hooks_receive_a_description_of_the_work_and_no_internal_messages(start_node):
    seen = []
    hooks.on_send(lambda work: seen.append(("send", work.kind, work.owner, work.name, work.id)))
    hooks.around(lambda work: seen.append(("run", work.kind, work.owner, work.name, work.id)))
    a = await start_node("a")
    b = await start_node("b", seeds=(a,))
    await b.store("prices").put("pear", 1)
    async with b.lock("door"):
        await b.topic("news").publish("hello")
    await a.actors(Reminded)["ada"].remind()
    await eventually(lambda: noted)
    assert seen == [
        ("send", "call", "Reminded", "remind", "ada"),
        ("run", "call", "Reminded", "remind", "ada"),
        ("run", "info", "Reminded", "handle_info", "ada"),
    ]


async def test_hooks_nest_in_order_and_see_errors_without_suppressing_them(start_node):
    def hook(name):
        @contextmanager
        def around(_work):
            noted.append(name)
            try:
                yield
            except Exception as error:
                noted.append((name, str(error)))

        return around

    hooks.around(hook("outer"))
    inner = hooks.around(hook("inner"))
    desk = (await (await start_node("a")).start(Desk())).proxy
    with pytest.raises(ValueError, match="declined"):
        await desk.fail()
    assert noted == ["outer", "inner", ("inner", "declined"), ("outer", "declined")]
    noted.clear()
    hooks.remove(inner)
    assert await desk.answer_early() == "early"
    assert noted == ["outer"]


async def test_a_frozen_exception_passes_through_hooks(start_node):
    @dataclass(frozen=True)
    class Declined(Exception): ...

    class Frozen(GenServer):
        @call
        async def fail(self) -> None:
            raise Declined

    @hooks.around
    @hooks.on_send
    @contextmanager
    def hook(_work):
        yield

    with pytest.raises(Declined):
        await (await (await start_node("a")).start(Frozen())).proxy.fail()


@pytest.mark.parametrize("stage", ["enter", "leave"])
async def test_the_error_of_a_hook_counts_as_the_error_of_the_handler(start_node, caplog, stage):
    @hooks.around
    @contextmanager
    def broken(_work):
        if stage == "leave":
            yield
        raise OSError("no session")

    desk = await (await start_node("a")).start(Desk())
    with pytest.raises(OSError, match="no session"):
        await desk.proxy.who()
    await desk.proxy.note("cast")
    await eventually(lambda: "crashed: OSError: no session" in caplog.text)
    assert len(noted) == (stage == "leave")


@pytest.mark.parametrize(
    "headers", [{"a": 1}, {1: "a"}, {"a": "\udc80"}, {"a": "ö" * 1_024}, dict.fromkeys(map(str, range(17)), "")]
)
async def test_invalid_headers_fail_the_sender(start_node, headers):
    desk = await (await start_node("a")).start(Desk())
    hook = hooks.on_send(lambda work: work.headers.update(headers))
    with pytest.raises(UsageError, match="on_send"):
        await desk.proxy.note("never")
    hooks.remove(hook)
    assert (await desk.proxy.who(), noted) == ("nobody", [])


async def test_hooks_that_cannot_work_are_refused(start_node):
    async def coroutine(_work): ...

    def generator(_work):
        yield

    @asynccontextmanager
    async def manager(_work):
        yield

    for hook in (coroutine, generator, manager, None):
        with pytest.raises(ConfigError, match="plain `def`"):
            hooks.around(hook)
    for kinds in ("job", ["jobs"], []):
        with pytest.raises(ConfigError, match="kinds"):
            hooks.around(set_tenant, kinds=kinds)
    hooks.around(lambda work: manager(work))  # noqa: PLW0108 - this hides it until it runs
    with pytest.raises(UsageError, match="asynchronous"):
        await (await (await start_node("a")).start(Desk())).proxy.who()


async def test_bad_arguments_and_deadlocks_are_recognised_as_without_hooks(start_node):
    a = await start_node("a")
    desk = await a.start(Desk(), name="desk")
    await a.start(Desk(), name="other")
    assert await as_tenant("ada", desk.proxy.ask, "other") == "ada"
    with pytest.raises(TypeError) as refused:
        await desk.proxy.who(1, 2)
    assert refused.value.executed == "no"
    with pytest.raises(CallCycle):
        await desk.proxy.ask("desk")
    assert await desk.proxy.ask_patiently("other") == "gave up"
