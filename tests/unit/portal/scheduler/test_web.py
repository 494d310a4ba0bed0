"""The HTTP interface: status codes, requests that are sent again, and what browsers send for other sites."""

import json
from collections.abc import AsyncIterator, MutableMapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
from fastapi.openapi.models import OpenAPI

from clusterkit.errors import ConfigError, NoQuorum
from clusterkit.portal.keys import StoreKeys
from clusterkit.portal.scheduler.records import AgentHost, Worker
from clusterkit.portal.scheduler.transfer import CREATE_WORKER, Transfer
from clusterkit.portal.scheduler.web import transfer_app
from clusterkit.services.store.local import LocalStore
from tests.conftest import eventually

URL = "http://127.0.0.1:8080"


@asynccontextmanager
async def service(
    *tasks: str, token: str | None = None
) -> AsyncIterator[tuple[httpx.AsyncClient, StoreKeys, Transfer]]:
    """A Transfer, and one host that has these tasks."""
    async with LocalStore() as store:
        keys = StoreKeys(store)
        if tasks:
            await keys.set("hosts/one", AgentHost("x", frozenset(tasks), 2).pack())
        async with Transfer(keys) as transfer:
            app = httpx.ASGITransport(transfer_app(transfer, names=["ops.example"], token=token))
            async with httpx.AsyncClient(transport=app, base_url=URL) as client:
                await eventually(lambda: transfer.is_ready)
                yield client, keys, transfer


async def create(client: httpx.AsyncClient, count: object, key: str = "", task: str = "resize") -> tuple[int, Any]:
    headers = {"Idempotency-Key": key} if key else {}
    answer = await client.post("/manage/create", json={"taskName": task, "threadCount": count}, headers=headers)
    return answer.status_code, answer.json()


async def test_repeated_request_creates_no_duplicate_workers() -> None:
    async with service("resize") as (client, keys, transfer):
        ids = ["resize-1", "resize-2"]
        assert await create(client, "2") == (201, {"workers": ids, "created": ids})
        assert await create(client, 2) == (200, {"workers": ids, "created": []})
        assert await create(client, 3) == (201, {"workers": [*ids, "resize-3"], "created": ["resize-3"]})
        more = ["resize-monday.1"]
        assert await create(client, 1, "monday") == (201, {"workers": more, "created": more})
        await eventually(lambda: len(transfer.workers()) == 4)
        assert (await client.post("/manage/stop", json={"workers": more})).json() == {"stopped": more}
        await keys.delete("hosts/one")
        await eventually(lambda: not transfer.hosts())
        assert await create(client, 1, "monday") == (200, {"workers": more, "created": []})
        status, error = await create(client, 2, "monday")
        assert (status, error["code"]) == (422, "bad-request")
        assert "the key 'monday' was used for another request" in error["message"]


async def test_workers_and_hosts_are_listed_and_stopped() -> None:
    async with service("resize") as (client, _, transfer):
        await create(client, 2)
        await eventually(lambda: len(transfer.workers()) == 2)
        assert (await client.get("/manage/workers")).json() == {
            "workers": [
                {"id": f"resize-{number}", "taskName": "resize", "host": "one", "state": "starting"}
                for number in (1, 2)
            ]
        }
        assert (await client.get("/manage/hosts")).json() == {
            "hosts": [{"name": "one", "tasks": ["resize"], "cores": 2, "workers": 2}]
        }
        stopped = await client.post("/manage/stop", json={"taskName": "resize"})
        assert (stopped.status_code, stopped.json()) == (200, {"stopped": ["resize-1", "resize-2"]})
        await eventually(lambda: not transfer.workers())
        again = await client.post("/manage/stop", json={"workers": ["resize-1"]})
        assert (again.status_code, again.json()["code"]) == (404, "unknown-worker")
        assert again.json()["message"] == "unknown workers: resize-1"
        again = await client.post("/manage/stop", json={"taskName": "resize"})
        assert (again.status_code, again.json()["message"]) == (404, "no worker has the task 'resize'")


async def test_a_worker_can_be_stopped_again_while_it_stops() -> None:
    async with service("resize") as (client, keys, transfer):
        stops = {"resize-1": {"task": "resize", "state": "stopping"}}
        await keys.set("hosts/one", AgentHost("x", frozenset({"resize"}), 2, stops).pack())
        await eventually(lambda: [row["state"] for row in transfer.workers()] == ["stopping"])
        body = json.dumps({"workers": ["resize-1", "resize-77", "\ud800"]})
        answer = await client.post("/manage/stop", content=body, headers={"Content-Type": "application/json"})
        assert answer.status_code == 200
        assert answer.json() == {"stopped": ["resize-1"], "unknown": ["resize-77", "\\ud800"]}
        answer = await client.post("/manage/stop", json={"workers": ["resize-1"], "taskName": "resize"})
        assert (answer.status_code, answer.json()["message"]) == (422, "give either workers or taskName, not both")


@pytest.mark.parametrize(
    ("body", "status", "code", "words"),
    [
        (b"{", 400, "bad-json", "invalid JSON"),
        (b"\xff", 400, "bad-json", "invalid JSON"),
        (b"[]", 422, "bad-request", "the request must be a JSON object"),
        (b'{"taskName": "resize"}', 422, "bad-request", "threadCount is missing"),
        (b'{"taskName": "resize", "threadCount": 0}', 422, "bad-request", "from 1 to 1000"),
        (
            b'{"taskName": "resize", "threadCount": ' + b"9" * 5_000 + b"}",
            422,
            "bad-request",
            "a whole number from 1 to",
        ),
        (b'{"taskName": "mail", "threadCount": 1}', 404, "unknown-task", "the tasks are resize"),
        (b" " * 70_000, 413, "too-large", "65,536 bytes"),
    ],
)
async def test_errors_have_a_code_and_a_text(body: bytes, status: int, code: str, words: str) -> None:
    async with service("resize") as (client, _, _):
        answer = await client.post("/manage/create", content=body, headers={"Content-Type": "application/json"})
        assert (answer.status_code, answer.json()["code"]) == (status, code)
        assert words in answer.json()["message"]


async def test_unknown_task_path_method_and_media_type_are_rejected() -> None:
    async with service() as (client, _, _):
        assert (await create(client, 1))[1]["message"] == "no host has a task 'resize': no agent is connected"
        for path, status, code in (("/x", 404, "unknown-path"), ("/manage/create", 405, "method")):
            answer = await client.get(path)
            assert (answer.status_code, answer.json()["code"]) == (status, code)
        assert answer.json()["message"] == "GET is not allowed here: use POST"
        assert (await client.post("/manage/stop", json={"workers": []})).status_code == 422
        form = await client.post("/manage/create", data={"taskName": "resize", "threadCount": "1"})
        assert (form.status_code, form.json()["code"]) == (415, "media-type")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 201),
        ({"Origin": URL, "Sec-Fetch-Site": "same-origin"}, 201),
        ({"Host": "localhost:8080", "Origin": "http://localhost:8080"}, 201),
        ({"Host": "[::1]:8080"}, 201),
        ({"Host": "ops.example", "Origin": "https://ops.example"}, 201),
        ({"Origin": "https://ops.example"}, 201),  # a proxy has replaced the host
        ({"Origin": "http://127.0.0.1:3000"}, 403),
        ({"Origin": "null"}, 403),
        ({"Origin": "http://["}, 403),
        ({"Sec-Fetch-Site": "cross-site"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Host": "rebound.example:8080", "Origin": "http://rebound.example:8080"}, 421),
        ({"Host": ""}, 421),
    ],
)
async def test_pages_of_other_sites_cannot_start_workers(headers: dict[str, str], status: int) -> None:
    async with service("resize") as (client, _, _):
        answer = await client.post("/manage/create", json={"taskName": "resize", "threadCount": 1}, headers=headers)
        assert answer.status_code == status


async def test_legacy_create_key_creates_each_set_of_workers_once() -> None:
    async with service("testTask") as (_, keys, first), Transfer(keys) as second:
        for number in ("2", "3"):
            await keys.set(CREATE_WORKER, json.dumps({"taskName": "testTask", "threadCount": number}))
        await keys.set(CREATE_WORKER, "nonsense")
        await keys.set(CREATE_WORKER, '{"taskName": "unknown", "threadCount": 1}')  # waits for a host that has it
        await eventually(lambda: len(first.workers()) == len(second.workers()) == 6)
        await first.stop(row["id"] for row in first.workers())
        async with Transfer(keys) as third:
            await eventually(lambda: third.is_ready)
            await keys.set(CREATE_WORKER, '{"taskName": "testTask", "threadCount": 1}')
            await eventually(lambda: len(third.workers()) == 1)


async def test_pages_load_no_external_resources() -> None:
    async with service() as (client, _, _):
        for path, kind in (("/", "html"), ("/docs", "html"), ("/workers.js", "javascript"), ("/style.css", "css")):
            answer = await client.get(path)
            assert kind in answer.headers["content-type"]
            assert "default-src 'none'" in answer.headers["content-security-policy"]
            assert "http:" not in answer.text
            assert "https:" not in answer.text
        document = OpenAPI.model_validate((await client.get("/openapi.json")).json())
    assert set(document.paths or {}) == {
        f"/manage/{name}" for name in ("create", "stop", "restart", "workers", "hosts", "events")
    }


async def test_event_stream_sends_the_state_and_then_changes() -> None:
    async with service("resize") as (_, _, transfer):
        front = transfer_app(transfer)
        sent: list[MutableMapping[str, Any]] = []

        async def send(message: MutableMapping[str, Any]) -> None:
            sent.append(message)
            events = [json.loads(each["body"][6:]) for each in sent if each.get("body", b"").startswith(b"data: ")]
            if len(events) == 1 and not events[-1]["workers"]:
                await transfer.create("resize", 1)
            elif events and events[-1]["workers"]:
                transfer.end_streams()

        async def receive() -> dict[str, Any]:
            await eventually(lambda: transfer.is_ending)
            return {"type": "http.disconnect"}

        scope = {
            "type": "http",
            "method": "GET",
            "path": "/manage/events",
            "query_string": b"",
            "headers": [(b"host", b"127.0.0.1")],
        }
        await front(scope, receive, send)
        assert sent[0]["status"] == 200


def test_the_pages_are_part_of_the_package() -> None:
    import clusterkit.portal.scheduler  # noqa: PLC0415

    assert (Path(clusterkit.portal.scheduler.__file__).parent / "pages" / "workers.html").is_file()


@pytest.mark.parametrize("odd", ["NaN", "-Infinity", "1e999", "9" * 400, r'"\ud800"', "[" * 300 + "]" * 300, "true"])
async def test_malformed_record_breaks_neither_listing_nor_placement(odd: str) -> None:
    report = ",".join(f'"{key}":{odd}' for key in ("task", "state", "pid", "since", "why", "cpu", "memory"))
    workers = rf'"odd-1":{{{report}}},"odd-2":{{{report}}},"\ud800":{{}},"{"9" * 5_000}":{{}}'
    async with service("resize") as (client, keys, transfer):
        await keys.set("hosts/odd", f'{{"agent":"x","tasks":[{odd}],"cpu":{odd},"workers":{{{workers}}}}}')
        await keys.set("hosts/cores", f'{{"agent":"x","tasks":["resize"],"cores":{odd}}}')
        await keys.set("hosts/", '{"agent":"x","tasks":["resize"]}')
        await keys.set("workers/odd-1", f'{{"task":"odd","host":"odd","failure":{odd}}}')
        await keys.set("workers/odd-3", f'{{"task":{odd}}}')
        await keys.set("workers/odd-4", f'{{"task":"resize","host":{odd}}}')
        await keys._store.put("workers/odd-5", b"\xff")
        await keys.set("workers/resize-1", '{"task":"resize"}')
        await eventually(lambda: [row["host"] for row in transfer.workers()] == ["odd", "odd", "one"])
        await eventually(lambda: len(transfer.hosts()) == 2)
        rows = (await client.get("/manage/workers")).json()["workers"]
        assert [row["id"] for row in rows] == ["odd-1", "odd-2", "resize-1"]
        assert not any("cpu" in row for row in rows)
        assert (await client.get("/manage/hosts")).json()["hosts"][0] == {
            "name": "odd",
            "tasks": [],
            "cores": 1,
            "workers": 1,
        }


@pytest.mark.parametrize("affected", ["", "hosts/one"])
async def test_without_a_quorum_no_state_is_reported(monkeypatch: pytest.MonkeyPatch, affected: str) -> None:
    async def refuse(key: str) -> None:
        if key.startswith(affected):
            raise NoQuorum("1 of 3 replicas answered")

    monkeypatch.setattr("clusterkit.portal.scheduler.transfer._PAUSE", 0.05)

    async with service("resize") as (client, keys, transfer):
        await create(client, 1)
        await eventually(transfer.workers)
        with monkeypatch.context() as patch:
            patch.setattr(keys, "get", refuse)
            await eventually(lambda: transfer.failure)
            assert ([row["state"] for row in transfer.workers()], transfer.hosts()) == (["unknown"], [])
            for path in ("workers", "hosts", "events"):
                answer = await client.get(f"/manage/{path}")
                assert (answer.status_code, "1 of 3 replicas" in answer.json()["message"]) == (503, True)
            with pytest.raises(NoQuorum):
                await transfer.create("resize", 2)
        await eventually(lambda: transfer.is_ready)
        assert (await client.get("/manage/workers")).json()["workers"][0]["state"] == "starting"


async def test_a_token_protects_every_request_about_workers() -> None:
    token = "the-token-of-this-test"
    async with service("resize", token=token) as (client, _, transfer):
        paths = (await client.get("/openapi.json")).json()["paths"]
        for header in (b"", b"Bearer", b"Bearer \xff", f"Basic {token}".encode(), f"Bearer {token[:-1]}".encode()):
            for path, [method] in paths.items():
                answer = await client.request(method, path, headers={b"Authorization": header})
                assert (answer.status_code, answer.headers["www-authenticate"]) == (401, "Bearer")
        client.headers["Authorization"] = f"bearer {token}"
        assert (await create(client, 1))[0] == 201
        for weak in ("", "short", "a token with spaces", b"bytes" * 5):
            with pytest.raises(ConfigError):
                transfer_app(transfer, token=weak)


async def test_a_restart_waits_until_the_host_has_stopped_the_worker() -> None:
    async with service("resize") as (client, keys, transfer):
        running = {"resize-1": {"task": "resize", "state": "running", "pid": 7}}
        await keys.set("workers/resize-1", Worker("resize", "one", "x").pack())
        await keys.set("workers/job-1", Worker("resize", "one", "x", once=True).pack())
        await keys.set("hosts/one", AgentHost("x", frozenset({"resize"}), 2, running).pack())
        await eventually(lambda: [row["state"] for row in transfer.workers()] == ["starting", "running"])
        for body, status in (({"worker": "job-1"}, 422), ({"worker": "\0"}, 404), ({"worker": 1}, 422), ([], 422)):
            assert (await client.post("/manage/restart", json=body)).status_code == status
        assert (await client.post("/manage/restart", json={"worker": "resize-1"})).json()["former"]["pid"] == 7
        assert transfer.workers()[1]["state"] == "restarting"
        stored = '{"task":"resize","host":"one","done":true,"restart":true}'
        assert (await keys.get("workers/resize-1")).value == stored
        await keys.set("hosts/one", AgentHost("x", frozenset({"resize"}), 2).pack())
        await eventually(lambda: transfer.workers()[1]["state"] == "starting")
        assert Worker.read((await keys.get("workers/resize-1")).value) == Worker("resize", "one")


@pytest.mark.parametrize(("token", "status"), [(None, 403), ("0123456789abcdefghij", 200)])
@pytest.mark.parametrize("server", ["192.0.2.1", "[2001:db8::1]"])
async def test_a_request_that_arrives_beyond_loopback_needs_a_token(
    token: str | None, status: int, server: str
) -> None:
    async with service("resize", token=token) as (client, _, _):
        answer = await client.get(f"http://{server}/manage/workers", headers={"Authorization": f"Bearer {token}"})
        assert answer.status_code == status
