"""Tells from the code of a plain function, without calling it, whether it starts asyncio tasks.

This is the one guess that `once` makes, and only for calls without ``thread=``.

The search follows the names in the code to the program's other plain functions and methods. It skips async functions,
whose bodies do not run when they are called, and installed libraries, which often have a branch for asyncio that a
synchronous caller never takes. It also skips code that runs a loop of its own, or that expects to find no loop.
When in doubt the answer is no.
"""

import dis
import inspect
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import pairwise, takewhile
from types import CodeType, FunctionType, MethodType
from typing import Any

_STARTS = {
    *("gather", "create_task", "ensure_future", "shield", "wrap_future", "asyncio.Future", "asyncio.Task"),
    *("create_future", "run_in_executor", "call_soon", "call_later", "call_at"),
}
_OWN_LOOP = {
    *("asyncio.run", "run_until_complete", "run_forever", "new_event_loop"),
    *("run_coroutine_threadsafe", "call_soon_threadsafe"),
}
_GETS_LOOP = {"get_running_loop", "get_event_loop", "current_task", "all_tasks"}
_ENDS_CLAUSE = ("CHECK_EXC_MATCH", "WITH_EXCEPT_START", "RERAISE", "POP_TOP")
_ASYNCIO = ("asyncio", "_asyncio", "uvloop")
_MAX_FUNCTIONS = 64
_MAX_DOTS = 3  # as in self.mailer.queue.send


def starts_tasks(job: object) -> bool:
    """Return whether calling ``job`` seems to need a running event loop.

    >>> import asyncio
    >>> starts_tasks(lambda: asyncio.gather()), starts_tasks(lambda: asyncio.run(asyncio.sleep(0)))
    (True, False)
    """
    # A breadth-first search: the loop appends each function's helpers to `queue`.
    queue = [_unbound(job)]
    seen: set[FunctionType] = set()
    package = _package_of(queue[0][0])
    for function, given in queue:
        if type(function) is not FunctionType or function in seen or len(seen) == _MAX_FUNCTIONS:
            continue
        seen.add(function)

        # Find what the function refers to. If it copes without a running loop, skip it and its helpers.
        names = set(_names_in(function.__code__, function.__globals__))
        values = _reachable(function, given, names)
        helpers = [_unbound(value) for value in values if _is_helper(_unbound(value)[0], package)]
        if names & _OWN_LOOP or _works_without_loop(function.__code__, names):
            continue

        # If the job itself is only a lambda or a wrapper, weaker signs are enough.
        is_adapter = len(seen) == 1 and _is_adapter(function)
        if is_adapter and "publish_nowait" in names:
            return True
        uses_asyncio = "asyncio" in names or any(_package_of(value) in _ASYNCIO for value in values)
        needs_loop = uses_asyncio and (names & _STARTS or (is_adapter and names & _GETS_LOOP))
        if needs_loop and not any(_only_looks_for_loop(helper) for helper, _ in helpers):
            return True
        queue.extend(helpers)
    return False


def _is_adapter(function: FunctionType) -> bool:
    """Return whether a function is a lambda or wraps an async function. Both rarely do work of their own."""
    return function.__name__ == "<lambda>" or inspect.iscoroutinefunction(inspect.unwrap(function))


def _works_without_loop(code: CodeType, names: set[str]) -> bool:
    """Return whether ``code`` checks for a running event loop, or catches the error that is raised without a loop."""
    if "_get_running_loop" in names or {"get_event_loop", "is_running"} <= names:
        return True
    if {"suppress", "RuntimeError"} <= names and names & (_GETS_LOOP | _STARTS):
        return True
    bytecode: Any = dis.Bytecode(code)
    steps = list(bytecode)
    for block in bytecode.exception_entries:
        inside = {
            step.argval for step in steps if block.start <= step.offset < block.end and step.opcode in dis.hasname
        }
        clause = takewhile(lambda step: step.opname not in _ENDS_CLAUSE, (s for s in steps if s.offset >= block.target))
        caught = {step.argval for step in clause if step.opname == "LOAD_GLOBAL"}
        if "RuntimeError" in caught and inside & (_GETS_LOOP | _STARTS):
            return True
        if "Exception" in caught and inside & _GETS_LOOP and not inside & _STARTS:
            return True
    return False


def _only_looks_for_loop(helper: Any) -> bool:
    """Return whether a helper is like ``in_event_loop()``, with which its caller decides whether to start a task."""
    names = set(_names_in(helper.__code__, helper.__globals__))
    return not names & _STARTS and _works_without_loop(helper.__code__, names)


def _unbound(job: object) -> tuple[object, list[object]]:
    """Return the function behind a partial, a method or a callable object, and the values that are bound to it."""
    if type(job) is partial:
        function, given = _unbound(job.func)
        return function, [*given, *job.args, *job.keywords.values()]
    if type(job) is MethodType:
        return job.__func__, [job.__self__]
    if type(job) is staticmethod or type(job) is classmethod:
        return job.__func__, []
    if isinstance(call := inspect.getattr_static(type(job), "__call__", None), FunctionType):
        return call, [job]
    return job, []


def _names_in(code: CodeType, module: dict[str, object]) -> Iterator[str]:
    """Yield the names in code. A name from asyncio also appears in full, because ``run`` and ``Task`` are common."""
    if code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):
        return
    yield from code.co_names
    for step, following in pairwise(dis.get_instructions(code)):
        if step.opname == "LOAD_GLOBAL" and _package_of(value := module.get(step.argval)) == "asyncio":
            name = value.__name__ if type(value) is FunctionType else str(following.argval)
            yield from (name, f"asyncio.{name}")
        elif step.argval == "asyncio":  # imported inside the function
            yield f"asyncio.{following.argval}"
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant, module)


def _reachable(function: FunctionType, given: list[object], names: set[str]) -> list[object]:
    """Return the values that a function may refer to. No property or other code of the program is run."""
    level = [*given, *(function.__globals__[name] for name in names & function.__globals__.keys())]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # an empty cell
            level.append(cell.cell_contents)
    values = {id(value): value for value in level}
    for _ in range(_MAX_DOTS):
        found = [_attribute(value, name) for value in level for name in names]
        level = [value for value in found if value is not None and id(value) not in values]
        values.update((id(value), value) for value in level)
    return list(values.values())


def _attribute(owner: object, name: str) -> object:
    value = inspect.getattr_static(owner, name, None)
    is_method = type(value) is FunctionType and inspect.getattr_static(type(owner), name, None) is value
    return MethodType(value, owner) if is_method else value


def _package_of(value: object) -> str:
    if type(value) is type(sys):
        return value.__name__.partition(".")[0]
    return str((value if type(value) is FunctionType else type(value)).__module__).partition(".")[0]


def _is_helper(function: object, package: str) -> bool:
    """Return whether a function is part of the same program as a job from ``package``."""
    if type(function) is not FunctionType:
        return False
    own = _package_of(function)
    is_library = own in (*sys.stdlib_module_names, "clusterkit") or "-packages" in function.__code__.co_filename
    return own == package or not is_library
