"""The log records of failures, as the real Sentry SDK reports them with the setting of docs/operations/tracing.md."""

import asyncio
import logging
import os
from datetime import timedelta

import pytest
import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from clusterkit import CacheGroup, Child, GenServer, JobFailed, LoadFailed, Supervisor, call, cast, current_job, job
from tests.support.nodes import eventually


@pytest.fixture
def events():
    captured = []

    class Capture(Transport):
        def capture_envelope(self, envelope):
            if (event := envelope.get_event()) is not None:
                captured.append(event)

    logs = LoggingIntegration(event_level=logging.ERROR)
    # The default integrations would patch threads and HTTP clients for all later tests, and hide duplicates.
    sentry_sdk.init("http://key@127.0.0.1/1", transport=Capture, integrations=[logs], default_integrations=False)
    yield captured
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


def stack_of(event):
    error = event["exception"]["values"][-1]
    return error["type"], [frame["function"] for frame in error["stacktrace"]["frames"]][-1]


def decline():
    raise ValueError("card declined\nFORGED")


@job(retries=1, backoff=0.01)
async def on_loop() -> None:
    decline()


@job(retries=1, backoff=0.01)
def in_thread() -> None:
    decline()


@job(retries=1, backoff=0.01, process=True)
def in_process() -> None:
    decline()


@job(retries=1, backoff=0.01, timeout=0.05)
async def hangs() -> None:
    await asyncio.Event().wait()


@job(retries=1, backoff=0.01, process=True)
def crashes() -> None:
    os._exit(3)


@job(retries=1, backoff=0.01)
async def recovers() -> None:
    if current_job().attempt == 1:
        decline()


@job(retries=0, process=True, recycle_after=1)
def logs_and_fails() -> None:
    try:
        decline()
    except ValueError:
        logging.getLogger("shop").exception("the charge failed")  # as Django does for a task
        raise


class Till(GenServer):
    crash_on = (ValueError,)

    @cast
    async def charge(self) -> None:
        decline()

    @call
    async def charge_later(self) -> None:
        self.set_alarm("charge", delay=timedelta(0))

    async def handle_info(self, info):
        decline()


class Shop(Supervisor):
    def children(self):
        return [Child(Till, name="till")]


@pytest.mark.parametrize("failing", [on_loop, in_thread, in_process, hangs, crashes], ids=lambda kind: kind.__name__)
async def test_a_job_that_fails_for_good_is_one_event_and_a_successful_retry_is_none(start_node, events, failing):
    node = await start_node("a")
    node.jobs.work(failing, recovers)
    await (await node.jobs.enqueue(recovers)).result(timeout=30)
    for job_id in ("first", "second"):
        with pytest.raises(JobFailed):
            await (await node.jobs.enqueue(failing, id=job_id)).result(timeout=30)
    await node.aclose()
    fields = [(event["extra"]["job"], event["extra"]["job_id"]) for event in events]
    assert fields == [(failing.__name__, "first"), (failing.__name__, "second")]
    assert events[0]["logentry"]["message"] == events[1]["logentry"]["message"]
    assert failing.__name__ in events[0]["logentry"]["formatted"]
    if failing not in (hangs, crashes):
        assert stack_of(events[0]) == ("ValueError", "decline")


async def test_a_process_sends_its_events_before_it_exits(start_node, events, monkeypatch, tmp_path):
    def flush(*_, **__):
        with sent.open("a") as file:
            file.writelines(f"{event['logger']}\n" for event in events)

    (sent := tmp_path / "sent").touch()
    monkeypatch.setattr(sentry_sdk.get_client().transport, "flush", flush)
    node = await start_node("a")
    node.jobs.work(logs_and_fails)
    await node.jobs.enqueue(logs_and_fails)
    await eventually(lambda: sent.read_text() == "shop\n", timeout=30)


@pytest.mark.parametrize("how", ["alone", "supervised", "by key"])
async def test_a_crashed_actor_is_one_event(start_node, events, how):
    node = await start_node("a")
    if how == "by key":
        await node.actors(Till)["till"].charge()
    else:
        await (node.start(Till(), name="till") if how == "alone" else node.start(Shop()))
        await node.ref(Till, "till").proxy.charge()
    await eventually(lambda: events)
    await node.aclose()
    [event] = events
    assert stack_of(event) == ("ValueError", "decline")
    assert (event["extra"]["actor_class"], "till" in event["extra"]["actor"]) == ("Till", True)
    assert "till" in event["logentry"]["formatted"]
    assert "till" not in event["logentry"]["message"]


async def test_an_alarm_that_crashes_its_actor_is_one_event(start_node, events):
    node = await start_node("a")
    await node.actors(Till, alarm_attempts=1)["till"].charge_later()
    await eventually(lambda: events)
    await node.aclose()
    assert [stack_of(event) for event in events] == [("ValueError", "decline")]


async def test_a_load_has_the_tags_of_neither_a_request_nor_an_earlier_load(start_node, events):
    def load(key):
        sentry_sdk.set_tag(key, "yes")
        sentry_sdk.capture_message(key)

    node = await start_node("a")
    with sentry_sdk.isolation_scope():
        sentry_sdk.set_tag("tenant", "ada")
        prices = CacheGroup(node, "prices", load)
        await prices.get("pear")
        await prices.get("plum")
    assert [event["tags"] for event in events] == [{"pear": "yes"}, {"plum": "yes"}]


async def test_a_failing_loader_is_logged_with_its_exception_but_not_for_every_key(start_node, caplog):
    node = await start_node("a")
    prices = CacheGroup(node, "prices", lambda _key: decline())
    for key in ("pear", "plum"):
        with pytest.raises(LoadFailed):
            await prices.get(key)
    [record] = [record for record in caplog.records if record.name == "clusterkit.cache"]
    assert (type(record.exc_info[1]), record.cache, record.key) == (ValueError, "prices", "pear")
    assert "\nFORGED" not in caplog.text
