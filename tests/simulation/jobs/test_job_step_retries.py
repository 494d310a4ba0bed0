"""Which failed steps a retry tries again, when one name serves the items of a loop or the tries of a payment."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest

from clusterkit import ConfigError, JobFailed, RetryJob, current_job, job
from tests.simulation.jobs.test_job_history import Provider
from tests.simulation.jobs.test_job_steps import outcome, working

pytestmark = pytest.mark.simulation(seed=1)
PEOPLE = "ada", "bob", "cy", "dee", "eve"
FORMS = {
    "arguments": lambda function, item: (function, item),
    "unhashable": lambda function, item: (lambda items: function(*items), [item]),
    "partial": lambda function, item: (partial(function, name=item),),
    "closure": lambda function, item: (lambda: function(item),),
    "default": lambda function, item: (lambda item=item: function(item),),
}


async def errors_of(calls):
    errors = []
    for call in calls:
        try:
            await call()
        except (ConnectionError, TimeoutError, JobFailed) as error:
            errors.append(error)
    return errors


async def failed(jobs, function):
    handle = await jobs.enqueue(function)
    with pytest.raises(JobFailed):
        await handle.result(1_000)
    return handle


@pytest.mark.parametrize("pause", [False, True])
@pytest.mark.parametrize("form", FORMS)
async def test_the_failures_that_a_loop_raises_are_tried_again(form, pause):
    provider = Provider(ada=1, cy=2)

    async def send(person):
        try:
            await current_job().step("send", *FORMS[form](provider, person))
        finally:
            if pause:
                await current_job().sleep("pause", 1)

    @job(retries=2)
    async def newsletter() -> None:
        if errors := await errors_of(partial(send, person) for person in PEOPLE):
            raise ExceptionGroup("some", [ExceptionGroup("inner", errors)]) if len(errors) > 1 else errors[0]

    async with working(newsletter) as (jobs, _):
        await outcome(jobs, newsletter)
    assert provider.calls == Counter([*PEOPLE, "ada", "cy", "cy"])


@pytest.mark.parametrize("form", FORMS)
async def test_a_call_that_was_repeated_with_success_stays_failed_even_if_the_job_raises_that(form):
    provider = Provider(charge=1)

    @job(retries=2)
    async def pay() -> None:
        run = current_job()
        raise ExceptionGroup("all", await errors_of([lambda: run.step("pay", *FORMS[form](provider, "charge"))] * 2))

    async with working(pay) as (jobs, _):
        handle = await failed(jobs, pay)
        await handle.retry(forget_failures=True)
        with pytest.raises(JobFailed):
            await handle.result(1_000)
    assert provider.calls == {"charge": 2}


@pytest.mark.parametrize("end", ["context", "cause", "early"])
async def test_a_payment_that_succeeded_with_other_arguments_is_not_repeated(end):
    provider = Provider(visa=1)

    @job(retries=3)
    async def pay() -> None:
        run = current_job()
        try:
            await run.step("charge", provider, "visa")
        except ConnectionError as error:
            if end == "early" and run.attempt == 2:
                raise
            await run.step("charge", provider, "amex")
            if run.attempt == 1 and end == "cause":
                raise OSError("no receipt") from error
            assert run.attempt > 1

    async with working(pay) as (jobs, _):
        await outcome(jobs, pay)
    assert provider.calls == {"visa": 1, "amex": 1}


async def test_only_the_last_try_of_an_item_is_forgotten_so_that_the_next_item_keeps_its_number():
    provider = Provider(ada=2)

    @job(retries=1)
    async def collect() -> None:
        unpaid = []
        for person in PEOPLE:
            errors = []
            while len(errors) < 2 and (more := await errors_of([partial(current_job().step, "pay", provider, person)])):
                errors += more
            unpaid += errors if len(errors) == 2 else []
        if unpaid:
            raise ExceptionGroup("unpaid", unpaid)

    async with working(collect) as (jobs, _):
        await outcome(jobs, collect)
    assert provider.calls == Counter([*PEOPLE, "ada", "ada"])


@pytest.mark.parametrize("form", ["gather", "wrapped", "first", "TaskGroup"])
async def test_one_retry_tries_all_the_concurrent_steps_that_failed(form):
    provider = Provider(ada=1, bob=1, dee=1)

    @job(retries=1)
    async def newsletter() -> None:
        calls = [current_job().step("send", provider, person) for person in PEOPLE]
        if form == "TaskGroup":
            async with asyncio.TaskGroup() as group:
                for call in calls:
                    group.create_task(call)
            return
        try:
            for result in await asyncio.gather(*calls, return_exceptions=form == "first"):
                if isinstance(result, Exception):
                    raise result
        except ConnectionError as error:
            if form == "wrapped":
                raise RetryJob(1) from error
            raise

    async with working(newsletter) as (jobs, _):
        await outcome(jobs, newsletter)
    assert provider.calls == Counter([*PEOPLE, "ada", "bob", "dee"])


async def test_a_raised_timeout_counts_as_the_failure_of_its_step():
    calls = Counter()

    async def send(person: str) -> None:
        calls[person] += 1
        await asyncio.sleep(60 if (person, calls[person]) == ("bob", 1) else 0)

    async def in_time(person):
        async with asyncio.timeout(5):
            await current_job().step("send", send, person)

    @job(retries=1)
    async def newsletter() -> None:
        if errors := await errors_of(partial(in_time, person) for person in PEOPLE):
            raise ExceptionGroup("late", errors)

    async with working(newsletter) as (jobs, _):
        await outcome(jobs, newsletter)
    assert calls == Counter([*PEOPLE, "bob"])


async def test_a_retry_by_hand_includes_the_child_whose_failure_a_loop_has_raised():
    provider = Provider(bob=1)

    @job(retries=0)
    async def send(person: str) -> None:
        await provider(person)

    @job(retries=0)
    async def newsletter() -> None:
        if errors := await errors_of(partial(current_job().call, "send", send, person) for person in PEOPLE):
            raise ExceptionGroup("some", errors)

    async with working(newsletter, send) as (jobs, _):
        handle = await failed(jobs, newsletter)
        await handle.retry()
        await handle.result(1_000)
    assert provider.calls == Counter([*PEOPLE, "bob"])


@pytest.mark.parametrize("route", ["handle", "all", "names"])
@pytest.mark.parametrize("shape", ["one name", "sleeps"])
async def test_the_option_of_retry_forgets_the_failures_behind_a_summary_but_not_a_repeated_payment(shape, route):
    provider = Provider(charge=1, bob=1)

    async def send(person):
        if shape == "sleeps":
            await current_job().sleep("pause", 1)
        await current_job().step("send" if shape == "one name" else f"send {person}", provider, person)

    @job(retries=1)
    async def newsletter() -> None:
        await errors_of([partial(current_job().step, "charge", provider, "charge")] * 2)
        if errors := await errors_of(partial(send, person) for person in PEOPLE):
            raise RuntimeError(f"{len(errors)} mails were not sent")

    async with working(newsletter) as (jobs, _):
        handle = await failed(jobs, newsletter)
        assert provider.calls["bob"] == 1
        names = [step.name for step in await handle.steps() if step.error and step.name != "charge"]
        retry = jobs.retry_all if route == "all" else handle.retry
        assert await retry(forget_failures=names if route == "names" else True)
        await handle.result(1_000)
    assert provider.calls == Counter([*PEOPLE, "bob", "charge", "charge"])


async def test_the_option_changes_nothing_if_it_is_wrong_or_the_job_has_not_failed():
    provider = Provider(ada=1)

    @job(retries=0)
    async def newsletter() -> None:
        with suppress(ConnectionError):
            await current_job().step("send", provider, "ada")
        await current_job().sleep("pause", 100)

    async with working(newsletter) as (jobs, _):
        handle = await jobs.enqueue(newsletter)
        await asyncio.sleep(10)
        assert not await handle.retry(forget_failures=True)
        await handle.cancel()
        for wrong in ("send", 1, [1], ["send", "pause"]):
            with pytest.raises(ConfigError, match=r"forget_failures|'pause'; it has 'send'"):
                await handle.retry(forget_failures=wrong)
        with pytest.raises(ConfigError, match="forget_failures"):
            await jobs.retry_all(forget_failures=["send"])
        assert ((await handle.info()).state, bool((await handle.steps())[0].error)) == ("cancelled", True)


class Gateway:
    """A client without equality, which counts its requests."""

    def __init__(self, provider, customer="charge"):
        self._provider, self.customer, self.session, self.requests = provider, customer, object(), 0

    async def charge(self, order=None):
        self.requests += 1
        if order is not None:
            order["tries"] += 1
        return await self._provider(self.customer)


TRIES = {
    "a new client": lambda shared, _: (Gateway(shared._provider).charge,),
    "a new client as an argument": lambda shared, _: (Gateway.charge, Gateway(shared._provider)),
    "one client": lambda shared, _: (shared.charge,),
    "an argument that the step changes": lambda shared, order: (shared.charge, order),
}


@pytest.mark.parametrize("form", TRIES)
async def test_a_payment_is_not_repeated_whatever_objects_its_tries_use(form):
    provider = Provider(charge=1)

    @job(retries=2)
    async def pay() -> None:
        run, shared, order = current_job(), Gateway(provider), {"tries": 0}
        raise ExceptionGroup("all", await errors_of([lambda: run.step("pay", *TRIES[form](shared, order))] * 2))

    async with working(pay) as (jobs, _):
        handle = await failed(jobs, pay)
        await handle.retry(forget_failures=True)
        with pytest.raises(JobFailed):
            await handle.result(1_000)
    assert provider.calls == Counter(charge=2)


@pytest.mark.parametrize("form", ["one dict", "plain objects"])
async def test_a_loop_that_reuses_a_dict_or_has_plain_objects_is_retried(form):
    provider = Provider(bob=1)

    async def send(mail):
        await provider(mail["to"])

    @job(retries=1)
    async def newsletter() -> None:
        run, mail, errors = current_job(), {}, []
        for person in PEOPLE:
            mail["to"] = person
            work = (send, mail) if form == "one dict" else (Gateway(provider, person).charge,)
            errors += await errors_of([partial(run.step, "send", *work)])
        if errors:
            raise ExceptionGroup("some", errors)

    async with working(newsletter) as (jobs, _):
        await outcome(jobs, newsletter)
    assert provider.calls == Counter([*PEOPLE, "bob"])
