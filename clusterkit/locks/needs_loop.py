"""Tells from the code of a plain function, without calling it, whether it starts asyncio tasks.

The search follows the names in the code to the program's other plain functions and methods. It skips async functions,
whose bodies do not run when they are called, and installed libraries, which often have a branch for asyncio that a
synchronous caller never takes. It is a heuristic, and when in doubt the answer is no.
"""

import dis
import inspect
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import pairwise
from types import CodeType, FunctionType, MethodType

_STARTS = {
    *("gather", "create_task", "ensure_future", "shield", "wrap_future", "asyncio.Future", "asyncio.Task"),
    *("create_future", "run_in_executor", "call_soon", "call_later", "call_at"),
}
_OWN_LOOP = {
    *("asyncio.run", "run_until_complete", "run_forever", "new_event_loop"),
    *("run_coroutine_threadsafe", "call_soon_threadsafe"),
}
_ASYNCIO = ("asyncio", "_asyncio", "uvloop")
_MAX_FUNCTIONS = 64
_MAX_DOTS = 3  # as in self.mailer.queue.send


def starts_tasks(job: object) -> bool:
    """Return whether calling ``job`` seems to need a running event loop.

    >>> import asyncio
    >>> starts_tasks(lambda: asyncio.gather()), starts_tasks(lambda: asyncio.run(asyncio.sleep(0)))
    (True, False)
    """
    queue = [_unbound(job)]
    seen: set[FunctionType] = set()
    package = _package_of(queue[0][0])
    for function, given in queue:
        if type(function) is not FunctionType or function in seen or len(seen) == _MAX_FUNCTIONS:
            continue
        seen.add(function)
        names = set(_names_in(function.__code__, function.__globals__))
        values = _reachable(function, given, names)
        if names & _OWN_LOOP:
            continue
        if names & _STARTS and ("asyncio" in names or any(_package_of(value) in _ASYNCIO for value in values)):
            return True
        queue.extend(_unbound(value) for value in values if _is_helper(_unbound(value)[0], package))
    return False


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
