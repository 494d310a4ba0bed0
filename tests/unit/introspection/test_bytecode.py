"""Which plain functions are recognized as starting asyncio tasks."""

import asyncio
import functools
from asyncio import gather as together
from asyncio import run
from contextlib import suppress
from typing import Any

import pytest

from clusterkit.introspection.bytecode import starts_tasks

database: Any = None


async def work() -> None:
    await asyncio.gather()


def logged(function: Any) -> Any:
    @functools.wraps(function)
    def wrapper() -> Any:
        return function()

    return wrapper


@pytest.mark.parametrize(
    "job",
    [
        lambda: together(work()),
        lambda: asyncio.Task(work()),
        lambda: asyncio.get_running_loop().run_in_executor(None, print),
        lambda: (database.run(), asyncio.create_task(work())),
        logged(lambda: asyncio.ensure_future(work())),
    ],
)
def test_functions_that_start_tasks_are_detected(job: Any) -> None:
    assert starts_tasks(job)


@pytest.mark.parametrize(
    "job",
    [
        print,
        lambda: database.create_task(),  # noqa: PLW0108
        lambda: (database.create_task(), asyncio.run(work())),
        lambda: (database.gather(), run(work())),
        lambda: (database.Task, asyncio.wait_for(work(), 1)),
        lambda: asyncio.new_event_loop().run_until_complete(asyncio.gather()),
    ],
)
def test_functions_that_need_no_running_loop_are_not_flagged(job: Any) -> None:
    assert not starts_tasks(job)


def catches_the_lack_of_a_loop() -> None:
    try:
        loop = asyncio.get_running_loop()
    except OSError, RuntimeError:
        return
    loop.create_task(work())  # noqa: RUF006


def suppresses_it() -> None:
    with suppress(RuntimeError):
        asyncio.get_running_loop().create_task(work())


def is_in_a_loop() -> bool:
    try:
        return bool(asyncio.get_running_loop())
    except Exception:
        return False


def asks_a_helper() -> Any:
    return asyncio.create_task(work()) if is_in_a_loop() else None


def asks_the_loop() -> Any:
    loop = asyncio.get_event_loop()
    return loop.create_task(work()) if loop.is_running() else None


@pytest.mark.parametrize("helper", [catches_the_lack_of_a_loop, suppresses_it, asks_a_helper, asks_the_loop])
def test_code_that_is_prepared_to_find_no_loop_needs_none(helper: Any) -> None:
    assert not starts_tasks(helper)
    assert not starts_tasks(lambda: (helper(), database.report()))
    assert starts_tasks(lambda: (catches_the_lack_of_a_loop(), asyncio.gather(work())))


def test_a_runtime_error_about_something_else_does_not_count() -> None:
    def job() -> Any:
        try:
            database.connect()
        except RuntimeError as error:
            raise RuntimeError("no database") from error
        return asyncio.gather(work())

    assert starts_tasks(job)
