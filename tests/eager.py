"""Eager tasks for all supported Python versions. `asyncio.eager_task_factory` needs Python 3.12."""

import asyncio
import types
from asyncio import tasks
from collections.abc import Coroutine, Generator
from typing import Any


def eager_task_factory(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any], **options: Any) -> Any:
    """Start a task immediately, inside ``create_task``."""
    if hasattr(asyncio, "eager_task_factory"):
        return asyncio.eager_task_factory(loop, work, **options)
    if not loop.is_running():
        return asyncio.Task(work, loop=loop, **options)
    first: list[Any] = []
    task: asyncio.Task[Any] = asyncio.Task(_go_on(work, first), loop=loop, **options)
    outer = asyncio.current_task(loop)
    if outer is not None:
        tasks._leave_task(loop, outer)
    tasks._enter_task(loop, task)
    try:
        options.get("context", types.SimpleNamespace(run=_call)).run(_begin, work, first)
    finally:
        tasks._leave_task(loop, task)
        if outer is not None:
            tasks._enter_task(loop, outer)
    return task


def _call(function: Any, *args: Any) -> Any:
    return function(*args)


def _begin(work: Coroutine[Any, Any, Any], first: list[Any]) -> None:
    try:
        first.append(("waits", work.send(None)))
    except StopIteration as stop:
        first.append(("returned", stop.value))
    except BaseException as error:
        first.append(("raised", error))


@types.coroutine
def _go_on(work: Coroutine[Any, Any, Any], first: list[Any]) -> Generator[Any, Any, Any]:
    """Resume a coroutine whose first step has already run."""
    how, what = first.pop()
    if how == "returned":
        return what
    if how == "raised":
        raise what
    while True:
        step: Any
        try:
            sent = yield what
        except BaseException as error:
            step, given = work.throw, error
        else:
            step, given = work.send, sent
        try:
            what = step(given)
        except StopIteration as stop:
            return stop.value
