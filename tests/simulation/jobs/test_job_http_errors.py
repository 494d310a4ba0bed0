"""A job reads the exception of an HTTP library in a later run than the one in which its step has failed."""

from collections import Counter
from email.message import Message
from urllib.error import HTTPError

import httpx
import pytest
import urllib3

from clusterkit import JobFailed, current_job, job
from clusterkit.jobs.model.history import Step
from clusterkit.jobs.running.step_failures import Packer, unpack_failure
from clusterkit.runtime import now
from tests.simulation.jobs.test_job_steps import outcome, working

HEADERS = {"Retry-After": "30", "X-RateLimit-Reset-Tokens": "6m0s", "Set-Cookie": "hidden", "X-Api-Key": "hidden"}


def of_httpx():
    request = httpx.Request("GET", "https://api.invalid/", headers={"X-Own": "hidden"})
    response = httpx.Response(429, headers=HEADERS, json={"retry_after": 30}, request=request)
    return httpx.HTTPStatusError("429", request=request, response=response)


def of_urllib3():
    error = OSError("429")
    error.response = urllib3.HTTPResponse(status=429, headers=HEADERS)
    return error


def of_urllib():
    headers = Message()
    for name, value in HEADERS.items():
        headers[name] = value
    error = HTTPError("https://api.invalid/", 429, "Too Many Requests", headers, None)
    error.close()  # it warns otherwise
    return error


def headers_of(error):
    return error.headers if isinstance(error, HTTPError) else error.response.headers


@pytest.mark.parametrize("make", [of_httpx, of_urllib3, of_urllib])
def test_the_headers_of_a_response_are_stored_without_credentials(make):
    packed = Packer(100_000).pack(make())
    headers = headers_of(unpack_failure(packed))
    assert b"hidden" not in packed
    assert (headers["retry-after"], headers.get("X-RATELIMIT-RESET-TOKENS")) == ("30", "6m0s")
    assert (headers.get("absent", 5), "absent" in headers, "set-cookie" in headers) == (5, False, True)
    with pytest.raises(AttributeError, match="stored without 'Set-Cookie'"):
        headers.get("Set-Cookie")
    if make is of_urllib:
        assert headers["absent"] is None
    else:
        with pytest.raises(KeyError):
            headers["absent"]


@pytest.mark.stored
def test_a_stored_step_of_release_0_5_0_is_read():
    exception = bytes.fromhex(
        "86a7636c617373657392b06275696c74696e733a4f534572726f72b26275696c74696e733a457863657074696f6ea474657874a33432"
        "39a4617267739192a6746167676564a3343239aa6174747269627574657381a8726573706f6e736594a772656d61696e73af53696d70"
        "6c654e616d65737061636581a6737461747573cd01ad81a36861739282ab52657472792d4166746572a23330aa5365742d436f6f6b69"
        "65c0c3a56e6f74657390a5706172747390"
    )
    later = {"error": "OSError: 429", "exception": exception, "is_repeated": True}
    step = Step.load("1/page", [2, "page", "step", 1.0, "", b"", 0.0, "", "", 0, 0.0, later])
    assert (step.is_repeated, dict(unpack_failure(step.exception).response.headers)) == (True, {"Retry-After": "30"})


async def import_pages(make, delay_of, refusals, pages):
    """Return when each page was asked for."""
    times, refused = [], Counter()

    async def fetch(page: int) -> None:
        times.append(now())
        refused[page] += 1
        if refused[page] <= refusals:
            raise make()

    @job(retries=0)
    async def importer() -> int:
        run, page = current_job(), 0
        while page < pages:
            try:
                await run.step(f"page {page}", fetch, page)
            except (OSError, httpx.HTTPError) as caught:
                error = caught
            else:
                page += 1
                continue
            await run.sleep(f"pause {page}", delay_of(error))
        return run.attempt

    async with working(importer) as (jobs, _):
        assert await outcome(jobs, importer) == 1
    return [round((time - times[0]) / 30) for time in times]


@pytest.mark.simulation(seed=1)
@pytest.mark.parametrize("make", [of_httpx, of_urllib3, of_urllib])
async def test_a_job_that_obeys_a_header_does_what_a_straight_run_does(make):
    times = await import_pages(make, lambda error: int(headers_of(error)["Retry-After"]), refusals=2, pages=3)
    assert times == [0, 1, 2, 2, 3, 4, 4, 5, 6]


@pytest.mark.simulation(seed=1)
async def test_reading_what_was_not_stored_runs_the_step_again_without_using_an_attempt():
    times = await import_pages(of_httpx, lambda error: error.response.json()["retry_after"], refusals=1, pages=3)
    assert times == [0, 1, 1, 2, 2, 3]


@pytest.mark.simulation(seed=1)
async def test_reading_what_was_not_stored_never_repeats_a_payment():
    calls = []

    async def charge() -> None:
        calls.append(1)
        if len(calls) == 1:
            raise of_httpx()

    @job(retries=1)
    async def pay() -> None:
        try:
            await current_job().step("charge", charge)
        except httpx.HTTPError as error:
            error.response.json()
            await current_job().step("charge", charge)
        await current_job().sleep("pause", 1)

    async with working(pay) as (jobs, _):
        with pytest.raises(JobFailed, match="stored without 'json'"):
            await outcome(jobs, pay)
    assert len(calls) == 2
