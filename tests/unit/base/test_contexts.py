"""Our generator-based context managers behave like those of `contextlib`, and let any exception through."""

import contextlib
import re
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from traceback import extract_tb

import pytest

from clusterkit.base import contexts


@dataclass(frozen=True)
class Declined(Exception):
    code: int = 51


class Empty(Exception):
    def __len__(self):
        return 0


def script(behaviour, log):
    if behaviour == "never yields":
        return
    try:
        yield "value"
    except BaseException as error:
        log.append(type(error))
        if behaviour == "replaces":
            raise OSError from error
        if behaviour not in ("suppresses", "yields twice"):
            raise
    else:
        if behaviour == "replaces":
            raise OSError
    if behaviour == "yields twice":
        yield "again"


async def async_script(behaviour, log):
    if behaviour == "never yields":
        return
    try:
        yield "value"
    except BaseException as error:
        log.append(type(error))
        if behaviour == "replaces":
            raise OSError from error
        if behaviour not in ("suppresses", "yields twice"):
            raise
    else:
        if behaviour == "replaces":
            raise OSError
    if behaviour == "yields twice":
        yield "again"


async def observe(module, behaviour, error, is_async):
    log = []
    try:
        if is_async:
            async with module.asynccontextmanager(async_script)(behaviour, log) as value:
                log.append(value)
                if error is not None:
                    raise error
        else:
            with module.contextmanager(script)(behaviour, log) as value:
                log.append(value)
                if error is not None:
                    raise error
    except BaseException as raised:
        log += [type(raised), raised is error and [frame.name for frame in extract_tb(raised.__traceback__)]]
    return log


@pytest.mark.parametrize("is_async", [False, True])
async def test_they_do_what_contextlib_does(is_async):
    behaviours = ["passes", "suppresses", "replaces", "never yields", "yields twice"]
    errors = [lambda: None, KeyError, Empty, KeyboardInterrupt, StopIteration, StopAsyncIteration, GeneratorExit]
    for behaviour, error in product(behaviours, errors):
        expected = await observe(contextlib, behaviour, error(), is_async)
        found = await observe(contexts, behaviour, error(), is_async)
        if expected[-1] and isinstance(expected[-1], list):  # some versions of Python leave their own frames in
            expected[-1] = ["observe"]
        assert found == expected, (behaviour, error)


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_frozen_exception_passes_with_its_traceback(is_async):
    assert await observe(contexts, "passes", Declined(), is_async) == ["value", Declined, Declined, ["observe"]]


async def test_they_decorate_functions_that_are_called_repeatedly():
    log = []

    @contexts.contextmanager(script)("suppresses", log)
    def plain():
        raise KeyError

    @contexts.asynccontextmanager(async_script)("suppresses", log)
    async def coroutine():
        raise IndexError

    for _ in range(2):
        plain()
        await coroutine()
    assert log == [KeyError, IndexError] * 2


def test_the_package_makes_no_context_manager_with_contextlib():
    root, use = (
        Path(contexts.__file__).parents[1],
        re.compile(r"(@contextlib\.|from contextlib import .*)\w*contextmanager"),
    )
    users = [path.relative_to(root).as_posix() for path in root.rglob("*.py") if use.search(path.read_text("utf-8"))]
    assert users == ["cli/run/http.py"]  # it overrides a method of uvicorn, and no program's code runs inside
