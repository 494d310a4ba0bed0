"""Every view of the job of a Django task names that task. A stand-in for the back end's job lets this run without Django 6."""

import os

import pytest
from opentelemetry.trace import SpanKind
from prometheus_client.parser import text_string_to_metric_families

import clusterkit.metrics
from clusterkit import JobFailed, job
from clusterkit.cli.commands.jobs import show_job, show_list
from clusterkit.node.admin.jobs import answer_jobs
from tests.integration.hooks.sentry_support import sentry
from tests.integration.hooks.test_opentelemetry import provider as provider  # noqa: PLC0414 - a fixture
from tests.integration.metrics.test_metrics import scrape
from tests.support.nodes import eventually

QUEUE, GOOD, BAD = "django:default:default", "shop.tasks.send_receipt", "shop.tasks.render_invoice"


@pytest.mark.parametrize("ending", ["raises", "raises in a child", "crashes"])
async def test_logs_lists_metrics_spans_and_sentry_name_the_task(start_node, provider, caplog, ending):
    @job(name=QUEUE, retries=0, process=ending != "raises")
    def run_task(path: str, args: str, kwargs: str, run_after: float) -> None:
        if path == BAD:
            if ending == "crashes":
                os._exit(1)
            raise ValueError("no paper")

    with sentry() as events:
        node, stopped = await start_node("a"), []
        node.telemetry.attach("clusterkit.job.stop", lambda _event, _measured, about: stopped.append(dict(about)))
        node.jobs.work(run_task)
        await (await node.jobs.enqueue(run_task, GOOD, "[]", "{}", 0.0)).result()
        bad = await node.jobs.enqueue(run_task, BAD, "[]", "{}", 0.0)
        with pytest.raises(JobFailed, match=BAD):
            await bad.result()
        await eventually(lambda: len(stopped) == 2 and events)
    assert [(about["job"], about["task"]) for about in stopped] == [(QUEUE, GOOD), (QUEUE, BAD)]
    assert [event["tags"]["clusterkit.job.task"] for event in events] == [BAD]
    [record] = [record for record in caplog.records if record.levelname == "ERROR"]
    assert (record.job, record.task, BAD in record.getMessage()) == (QUEUE, BAD, True)

    assert [span.attributes["clusterkit.job.task"] for span in provider.spans(SpanKind.PRODUCER)] == [GOOD, BAD]
    if ending != "raises in a child":  # which exports its own spans
        span = provider.spans(SpanKind.CONSUMER)[-1]
        assert (span.name, span.attributes["clusterkit.job.task"]) == (f"process {QUEUE}", BAD)

    rows = [line.split() for line in show_list(await answer_jobs(node, "list", {})).splitlines()]
    assert [(row[1], row[2], row[6]) for row in rows[1:]] == [(QUEUE, "done", GOOD), (QUEUE, "failed", BAD)]
    shown = show_job(await answer_jobs(node, "show", {"id": bad.id}))
    assert ["task", BAD] in [line.split() for line in shown.splitlines()]

    text = await scrape(clusterkit.metrics.serve(node, port=0).url)
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples if sample.value]

    def labels(metric):
        return [tuple(dict(sorted(sample.labels.items())).values()) for sample in samples if sample.name == metric]

    assert labels("clusterkit_task_attempts_total") == [(QUEUE, "a", "done", GOOD), (QUEUE, "a", "failed", BAD)]
    assert labels("clusterkit_task_duration_seconds_count") == [(QUEUE, "a", GOOD), (QUEUE, "a", BAD)]
    assert labels("clusterkit_job_attempts_total") == [(QUEUE, "a", "done"), (QUEUE, "a", "failed")]
