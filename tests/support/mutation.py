"""A pytest plugin that plants one small bug at a time in a module, and lists those that the selected tests do not notice.

    pytest -q -p tests.support.mutation --mutate clusterkit/services/store/sql/plan.py tests/unit/store/sql

The tests run once to learn which functions each of them calls. Each mutant then gets a fork of this process, in which the
changed function replaces the original, and the tests that call it run until one fails, the quickest first. A mutant
changes an expression or deletes a statement, in a plain or ``async`` function. Code outside functions is not changed.

A mutant that loops or hangs is ended, with its process group, once it has taken much more processor time or real time
than the original. It counts as caught, but is listed, because a busy machine could have delayed a survivor that much.
"""

import ast
import copy
import gc
import os
import pickle
import resource
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType, FunctionType
from typing import NamedTuple

import pytest
from _pytest.runner import runtestprotocol

SWAPS = {
    ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt, ast.Eq: ast.NotEq, ast.NotEq: ast.Eq,
    ast.Add: ast.Sub, ast.Sub: ast.Add,
}  # fmt: skip
DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
DELETABLE = (ast.Assign, ast.AugAssign, ast.Delete, ast.Return, ast.Raise, ast.Break, ast.Continue)
HANG_MARGIN = 5.0  # seconds of real time that a test gets in addition to a multiple of its own
MEMORY = 4 << 30  # bytes, for a mutant that loops and allocates


class Baseline(NamedTuple):
    """How a test runs without a mutation."""

    processor_time: float
    real_time: float
    has_passed: bool
    called: set[tuple[str, str, int]]  # the `place` of each function


def pytest_addoption(parser):
    parser.addoption("--mutate", action="append", default=[], type=Path, help="a module or a folder; may be repeated")


def is_deletable(node: ast.AST) -> bool:
    """Return whether a node is a simple statement with an effect, unlike a docstring or a bare annotation."""
    if isinstance(node, ast.Expr):
        return not isinstance(node.value, ast.Constant)
    if isinstance(node, ast.AnnAssign):
        return node.value is not None
    return isinstance(node, DELETABLE)


def variants(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes that may replace one."""
    if isinstance(node, ast.Compare):
        for index, operator in enumerate(node.ops):
            if type(operator) in SWAPS:
                operators = [*node.ops[:index], SWAPS[type(operator)](), *node.ops[index + 1 :]]
                yield ast.Compare(node.left, operators, node.comparators)
    elif isinstance(node, ast.BoolOp):
        for index in range(len(node.values)):
            rest = node.values[:index] + node.values[index + 1 :]
            yield ast.BoolOp(node.op, rest) if len(rest) > 1 else rest[0]
    elif isinstance(node, ast.BinOp) and type(node.op) in SWAPS:
        yield ast.BinOp(node.left, SWAPS[type(node.op)](), node.right)
    elif isinstance(node, ast.If | ast.IfExp):
        yield type(node)(ast.Constant(False), node.body, node.orelse)
    elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in ("min", "max"):
        yield ast.Call(ast.Name("max" if node.func.id == "min" else "min", ast.Load()), node.args, node.keywords)
    elif is_deletable(node):
        # With ``pass``, a generator could lose its only ``yield``, and a closure its variable.
        yield ast.If(ast.Constant(False), [node], [])


def functions(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from functions(constant)


def place(code: CodeType) -> tuple[str, str, int]:
    return code.co_filename, code.co_qualname, code.co_firstlineno


def mutants(path: Path) -> Iterator[tuple[str, FunctionType, CodeType]]:
    """Yield a description of each mutant, the function that it changes, and that function's new code."""
    tree = ast.parse(path.read_text(encoding="utf-8"))
    gc.unfreeze()  # or the objects that tests/conftest.py has frozen would not be listed
    loaded = {place(found.__code__): found for found in gc.get_objects() if type(found) is FunctionType}
    gc.freeze()
    owners = [tree, *(node for node in tree.body if isinstance(node, ast.ClassDef))]
    definitions = [(owner, node) for owner in owners for node in owner.body if isinstance(node, DEFINITIONS)]
    for owner, definition in definitions:
        line = min(node.lineno for node in (definition, *definition.decorator_list))
        alone = copy.copy(owner)  # copying and compiling the whole module would take longer than most tests
        alone.body = [definition]
        module = alone if owner is tree else ast.Module([alone], [])
        for node in [node for statement in definition.body for node in ast.walk(statement)]:
            for variant in variants(node):
                replaced = {id(node): ast.copy_location(variant, node)}
                changed = ast.fix_missing_locations(copy.deepcopy(module, replaced))
                code = next(
                    code
                    for code in functions(compile(changed, str(path), "exec"))
                    if (code.co_name, code.co_firstlineno) == (definition.name, line)
                )
                function = loaded.get(place(code))
                if function and function.__code__.co_freevars == code.co_freevars:
                    before, after = (ast.unparse(part).splitlines()[0] for part in (node, variant))
                    if is_deletable(node):
                        after = "pass"
                    yield f"{os.path.relpath(path)}:{node.lineno}: {before}  ->  {after}", function, code


def in_a_fork(function: Callable, *arguments):
    """Return what the function returns, or None if its process dies."""
    with tempfile.TemporaryFile() as result:  # a pipe would be kept open by the processes that a test has forked
        if not (child := os.fork()):
            try:
                os.setpgid(0, 0)
                pickle.dump(function(*arguments), result)
                result.flush()
            finally:
                os._exit(0)
        try:
            os.waitpid(child, 0)
        finally:
            with suppress(ProcessLookupError, PermissionError):  # no process of the group is left
                os.killpg(child, signal.SIGKILL)
        result.seek(0)
        data = result.read()
    return pickle.loads(data) if data else None


def passes(item: pytest.Item) -> bool:
    return not any(report.failed for report in runtestprotocol(item, log=False))


def survey(items: list[pytest.Item]) -> list[Baseline]:
    """Run each test without a mutation."""
    found = []
    for item in items:
        called, used, began = set(), time.process_time(), time.monotonic()
        sys.settrace(lambda frame, _event, _argument, called=called: called.add(frame.f_code))
        has_passed = passes(item)
        sys.settrace(None)
        places = {place(code) for code in called}
        found.append(Baseline(time.process_time() - used, time.monotonic() - began, has_passed, places))
    return found


def survives(function: FunctionType, code: CodeType, tests: list[tuple[Baseline, pytest.Item]]) -> bool:
    function.__code__ = code
    with suppress(ValueError):  # the system may refuse the limit
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY, MEMORY))
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    for baseline, item in tests:
        # Both signals end the process. An exception could be swallowed, or the clean-up could hang too.
        signal.setitimer(signal.ITIMER_PROF, 1 + 2 * baseline.processor_time)
        signal.setitimer(signal.ITIMER_REAL, HANG_MARGIN + 5 * baseline.real_time)
        if not passes(item):
            return False
    return True


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool:
    write = session.config.get_terminal_writer().line
    tests = sorted(zip(in_a_fork(survey, session.items), session.items, strict=True), key=lambda test: test[0][0])
    if failing := [item.nodeid for baseline, item in tests if not baseline.has_passed]:
        pytest.exit(f"these tests fail without a mutation: {failing}")
    total = caught = 0
    for given in session.config.getoption("mutate"):
        for path in sorted(given.rglob("*.py")) if given.is_dir() else [given]:
            for text, function, code in mutants(path.resolve()):
                callers = [(baseline, item) for baseline, item in tests if place(code) in baseline.called]
                total += 1
                has_survived = in_a_fork(survives, function, code, callers)
                if has_survived is None:
                    write(f"did not finish: {text}")
                if has_survived:
                    write(f"survived: {text}")
                else:
                    caught += 1
    write(f"{caught} of {total} mutants were caught")
    return True
