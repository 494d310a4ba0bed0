"""What error trackers and tracers get to see of a database: no secret, and none of clusterkit's own statements."""

import asyncio
import inspect
import json
import os
import socket
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit
from uuid import uuid4

import asyncpg
import pytest
import sentry_sdk
from opentelemetry.instrumentation.asyncpg import AsyncPGInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.integrations.asyncpg import AsyncPGIntegration

import clusterkit
from clusterkit import ClusterError, Config, Node, dashboard, job, sync, web
from clusterkit.contrib import limits, socketio
from clusterkit.contrib.channels import ChannelLayer
from clusterkit.contrib.django import Cache
from clusterkit.node.admin.client import AdminClient
from clusterkit.services.store.sql import opening
from tests.integration.hooks.sentry_support import breadcrumbs, forms_of_cookie, leaks, sentry
from tests.support.nodes import eventually
from tests.support.postgres import PASSWORD

COOKIE, OTHER_COOKIE, WRONG = (uuid4().hex for _ in range(3))
SECRETS = [PASSWORD, WRONG, *forms_of_cookie(COOKIE), *forms_of_cookie(OTHER_COOKIE)]
QUICK = Config(call_timeout=0.4, connect_timeout=0.2)


@pytest.fixture(autouse=True)
def group(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "groups"))
    return f"g{uuid4().hex[:8]}"


@pytest.fixture
def events():
    with sentry() as captured:
        yield captured


async def report(events, provoke):
    """Send the error of a function to Sentry, as a program that does not handle it would."""
    before = len(events)
    try:
        if inspect.isawaitable(result := provoke()):
            await result
    except ClusterError, TypeError, TimeoutError:
        sentry_sdk.capture_exception()
    assert len(events) > before, f"{provoke} has not failed"
    assert any(frame.get("vars") for frame in events[-1]["exception"]["values"][-1]["stacktrace"]["frames"])


async def enter(manager):
    async with manager:
        pass


def enter_blocking(make):
    def run():
        with make():
            pass

    return asyncio.to_thread(run)


def ways_to_open(group, **settings):
    """Return a function for each way in which a program passes its settings, and opens a node or client with them."""

    async def use_limits():
        storage = limits.AsyncStorage(f"async+clusterkit://{group}", role="member", **settings)
        try:
            await storage.incr("visitor", 60)
        finally:
            await storage._limits.access.aclose()

    def use_sync_node():
        node = sync.Node(group, **settings)
        try:
            node.open()
        finally:
            node.close()

    return [
        lambda: enter(Node(group, **settings)),
        lambda: enter(web.lifespan(group, **settings)(None)),
        lambda: enter(clusterkit.connect(group, **settings)),
        lambda: enter_blocking(lambda: sync.connect(group, **settings)),
        lambda: asyncio.to_thread(use_sync_node),
        use_limits,
    ]


@pytest.mark.parametrize(
    "mistake",
    [
        {"database": f"postgresql://app:{WRONG}@127.0.0.1:port/shop"},
        {"database": f"mysql://app:{WRONG}@127.0.0.1/shop"},
        {"database": f"postgresql://127.0.0.1/shop?password={WRONG}&channel_binding=require"},
        {"database": [f"postgresql://app:{WRONG}@127.0.0.1/shop"]},
        {"cookie": [COOKIE, "short"]},
        {"cookie": Path("/no/such/file")},
        {"config": "fast"},
        {"colour": "red"},
    ],
    ids=lambda _: "",
)
async def test_invalid_settings_reveal_no_secret(events, group, mistake):
    settings = {"database": f"postgresql://app:{WRONG}@127.0.0.1/shop", "cookie": COOKIE} | mistake
    for provoke in (
        *ways_to_open(group, **settings),
        lambda: enter(web.NodeMiddleware(None, group, **settings)._lifespan(None)),
        lambda: socketio.AsyncManager(group, **settings),
        lambda: ChannelLayer(group, **settings),
        lambda: Cache(group, {"OPTIONS": settings}),
    ):
        await report(events, provoke)
    assert leaks(events, SECRETS) == []


async def test_other_places_that_take_a_secret_reveal_none(events, group, monkeypatch):
    await report(events, lambda: Config(etcd=f"http://app:{WRONG}@127.0.0.1:1", voters=("a",)))
    await report(events, lambda: AdminClient("127.0.0.1", 1, cookie=COOKIE, config="fast"))
    await report(events, lambda: dashboard.app([], cookie=COOKIE))
    await report(events, lambda: Node(group).set_cookies([COOKIE, "short"]))
    monkeypatch.setenv("CLUSTERKIT_COOKIE", COOKIE)
    monkeypatch.setenv("CLUSTERKIT_DATABASE", f"postgresql://app:{WRONG}@127.0.0.1:port/shop")
    for provoke in ways_to_open(group):
        await report(events, provoke)
    assert leaks(events, SECRETS) == []


@pytest.fixture
def silent_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.fixture
def closed_port():
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", ["password", "name", "parameter", "schema", "certificate", "rights", "tables", "refused", "silent"]
)
async def test_a_database_that_cannot_be_opened_reveals_no_secret(events, group, postgres, request, monkeypatch, fault):
    url = postgres.new_database().partition("?")[0]
    name = urlsplit(url).path[1:]
    if fault in ("refused", "silent"):
        monkeypatch.setattr(opening, "_OPEN", 0.3)
        port = request.getfixturevalue("silent_port" if fault == "silent" else "closed_port")
        url = url.replace(f":{postgres.port}/", f":{port}/")
    elif fault == "rights":
        postgres.sql(f"ALTER DATABASE {name} OWNER TO admin; REVOKE CREATE ON SCHEMA public FROM PUBLIC", name)
    elif fault == "tables":
        await enter(Node(group, database=url))
        postgres.sql("DROP TABLE clusterkit_request", name)
    url = {
        "password": url.replace(PASSWORD, WRONG),
        "name": f"{url}_missing",
        "parameter": f"{url}?colour=red",
        "schema": f"{url}?schema=missing",
        "certificate": f"{url}?sslmode=verify-full&sslrootcert=/no/such/file",
    }.get(fault, url)
    for provoke in ways_to_open(group, database=url, cookie=COOKIE, config=QUICK):
        await report(events, provoke)
    assert leaks(events, SECRETS) == []


async def test_a_cancelled_opening_reveals_no_secret(events, group, silent_port):
    url = f"postgresql://app:{WRONG}@127.0.0.1:{silent_port}/shop"
    await report(events, lambda: asyncio.wait_for(Node(group, database=url, cookie=COOKIE).open(), 0.5))
    assert leaks(events, SECRETS) == []


@asynccontextmanager
async def relay(port):
    """Pass connections on to a port until ``silence`` is called, and then accept them without answering."""
    writers, handlers, is_silent = [], [], False

    async def copy(reader, writer):
        with suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)
        writer.close()

    async def accept(reader, writer):
        handlers.append(asyncio.current_task())
        writers.append(writer)
        if not is_silent:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            writers.append(far_writer)
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    def silence():
        nonlocal is_silent
        is_silent = True
        for writer in writers:
            writer.close()

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1], silence
    finally:
        server.close()
        silence()
        await eventually(lambda: all(handler.done() for handler in handlers))


@job
async def idle() -> None: ...


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["silent", "login", "dropped tables"])
async def test_a_database_that_fails_in_use_reveals_no_secret(events, group, postgres, fault):
    async def list_keys():
        return [key async for key, _ in store.items()]

    async with relay(postgres.port) as (port, silence):
        url = postgres.new_database(port)
        name = urlsplit(url).path[1:]
        async with Node(group, database=url, cookie=COOKIE, config=Config(call_timeout=2)) as node:
            store = node.store("carts").with_(timeout=0.4)
            if fault == "silent":
                silence()
            elif fault == "login":
                postgres.sql(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
                postgres.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'")
            else:
                postgres.sql("DROP SCHEMA clusterkit CASCADE", name)
            uses = [
                list_keys,
                lambda: store.get("ada"),
                lambda: store.put("ada", 1),
                lambda: store.increment("visits"),
                lambda: enter(store.watch()),
                lambda: enter(node.lock("invoice", timeout=0.4)),
                lambda: node.jobs.enqueue(idle),
            ]
            await asyncio.gather(*(report(events, use) for use in uses))
    assert leaks(events, SECRETS) == []


async def test_a_wrong_cookie_or_an_unusable_file_reveals_no_secret(events, group, tmp_path):
    async with Node("a@127.0.0.1:0", cookie=COOKIE) as first, Node("b@127.0.0.1:0", cookie=OTHER_COOKIE) as second:
        await first.ring.join("shop")
        await report(events, lambda: second.ring.join("shop", [first.id.address]))
        await report(events, lambda: enter(clusterkit.connect(first.id.address, cookie=OTHER_COOKIE)))
        await report(events, lambda: enter(AdminClient(first.id.host, first.id.port, cookie=OTHER_COOKIE)))
        await report(events, lambda: enter(Node(f"c@{first.id.address}", cookie=COOKIE)))
    (tmp_path / "text.db").write_text("not a database" * 100)
    for provoke in ways_to_open(group, database=f"sqlite:///{tmp_path}/text.db", cookie=COOKIE):
        await report(events, provoke)
    assert leaks(events, SECRETS) == []


async def test_the_secrets_that_a_group_creates_are_not_revealed(events, group, tmp_path):
    async with Node(group, database=f"sqlite:///{tmp_path}/shop.db"):
        made = [(tmp_path / "shop.db-secret").read_text(), (tmp_path / "groups" / group / "cookie").read_text()]
        (tmp_path / "shop.db-secret").chmod(0o666)
        await report(events, lambda: enter(Node(group, database=f"sqlite:///{tmp_path}/shop.db")))
        await report(events, lambda: enter(clusterkit.connect(group, database=f"sqlite:///{tmp_path}/other.db")))
    assert leaks(events, [form for secret in made for form in forms_of_cookie(secret)]) == []


async def test_the_application_sees_no_secret_in_the_frames_of_its_lifespan(events, group, postgres):
    @asynccontextmanager
    async def fails(_):
        sentry_sdk.capture_message("with the current stack")
        raise TypeError("the application cannot start")
        yield

    lifespan = web.lifespan(group, app_lifespan=fails, database=postgres.new_database(), cookie=COOKIE)
    await report(events, lambda: enter(lifespan(None)))
    assert len(events) == 2
    assert leaks(events, SECRETS) == []


async def use_everything(node):
    node.jobs.work(idle)
    await node.store("carts").put("ada", 1)
    await enter(node.lock("invoice"))
    await (await node.jobs.enqueue(idle)).result(timeout=30)
    assert [key async for key, _ in node.store("carts").items()] == ["ada"]


async def own_query(url):
    connection = await asyncpg.connect(url)
    try:
        await connection.fetch("SELECT 'own'")
    finally:
        await connection.close()


async def test_only_the_applications_statements_make_spans(group, postgres):
    provider, exporter, url = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter(), postgres.new_database()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    AsyncPGInstrumentor().instrument(tracer_provider=provider)
    try:
        with provider.get_tracer("shop").start_as_current_span("request") as request:
            async with Node(group, database=url) as node:
                await use_everything(node)
                await own_query(url)
    finally:
        AsyncPGInstrumentor().uninstrument()
    own, outer = exporter.get_finished_spans()
    assert (own.attributes["db.statement"], own.parent, outer.name) == ("SELECT 'own'", request.context, "request")


async def test_only_the_applications_statements_reach_sentry(group, postgres):
    url = postgres.new_database()
    with sentry(AsyncPGIntegration(), traces_sample_rate=1.0) as events:
        config = Config(call_timeout=60, watchdog=None)  # its warning on a busy machine would be sent too
        async with Node(group, database=url, config=config) as node:
            await use_everything(node)
            await own_query(url)
        sentry_sdk.capture_message("look")
        sentry_sdk.flush()
    assert breadcrumbs(events[0]) == ["connect", "SELECT 'own'"]
    sent = b"".join(envelope.serialize() for envelope in events.envelopes if envelope.get_event() is None)
    assert b"SELECT 'own'" in sent
    assert b"clusterkit_" not in sent


APP = """
import json, os, sentry_sdk

async def main(node):
    sentry_sdk.init("http://key@127.0.0.1/1", before_send=lambda event, _: print(json.dumps(event), flush=True))
    sentry_sdk.capture_message("with the current stack and the arguments")
    os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("form", ["option", "option=", "variable"])
def test_the_command_line_reveals_no_secret(group, postgres, tmp_path, form):
    url = postgres.new_database()
    (tmp_path / "reporting.py").write_text(APP)
    given = {"option": ["--database", url], "option=": [f"--database={url}"]}.get(form, [])
    environment = os.environ | {"CLUSTERKIT_COOKIE": COOKIE} | ({} if given else {"CLUSTERKIT_DATABASE": url})
    command = [sys.executable, "-m", "clusterkit", "start", "a@127.0.0.1:0", "--ring", group, "--app", "reporting:main"]
    done = subprocess.run(
        [*command, *given], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120, check=True
    )
    [event] = (json.loads(line) for line in done.stdout.splitlines() if line.startswith("{"))
    assert "reporting:main" in event["extra"]["sys.argv"]
    assert leaks([event], SECRETS) == []
