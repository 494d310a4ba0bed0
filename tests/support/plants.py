"""A pytest plugin with the fixture ``plants``, which plants faults in the product and shows that a law finds them.

A planted fault counts as found only by the rule that it is meant to break. A plant goes stale when the product changes
around it. It then raises an error such as `AttributeError`, which a node survives by logging it or by sending it to a
caller. That may break the very rule of the plant, so such an error fails the test, whatever the law has found.
"""

import functools
import inspect
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.support.seeds import Check

STALE = (AttributeError, ImportError, IndexError, KeyError, NameError, TypeError, UnboundLocalError)
"""The errors of code that no longer fits its surroundings. Their subclasses are raised on purpose."""
SHOWN = 5  # violations of other rules, in the message of a failure


class Plants(pytest.MonkeyPatch):
    """A `pytest.MonkeyPatch` that notes the errors of the functions that it plants."""

    def __init__(self) -> None:
        super().__init__()
        self._errors: list[BaseException] = []

    def setattr(self, *arguments: Any, **options: Any) -> None:
        *place, replacement = arguments
        super().setattr(*place, self._watched(replacement), **options)

    def find(self, rule: str, check: Check, seeds: Iterable[int]) -> int:
        """Return the first seed for which ``check`` lists a violation that contains ``rule``, or fail the test."""
        if not rule:
            raise ValueError("name the rule that the fault is meant to break, by some words of its violation")

        others: list[str] = []
        for seed in dict.fromkeys(seeds):
            with self.watching():
                violations = check(seed)
            for violation in violations:
                if any(kind.__name__ in violation for kind in STALE):
                    pytest.fail(f"the plant is stale: seed {seed} reports {violation}")
            if any(rule in violation for violation in violations):
                return seed
            others += violations
        pytest.fail(f"no seed breaks the rule {rule!r}; other violations: {others[:SHOWN]}")

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Fail the test if a plant raises one of `STALE` in this block, or if one is logged."""
        try:
            with _logged_errors(self._note):
                yield
        finally:
            if self._errors:
                raise pytest.fail.Exception(f"the plant is stale: {self._errors[0]!r}") from self._errors[0]

    def _note(self, error: BaseException | None) -> None:
        if isinstance(error, BaseExceptionGroup):
            for part in error.exceptions:
                self._note(part)
        elif type(error) in STALE:
            self._errors.append(error)

    def _watched(self, plant: Any) -> Any:
        if isinstance(plant, staticmethod):
            return staticmethod(self._watched(plant.__func__))
        if isinstance(plant, property):
            return property(*map(self._watched, (plant.fget, plant.fset, plant.fdel)))
        if not inspect.isfunction(plant) or inspect.isasyncgenfunction(plant):
            return plant

        def call(*arguments: Any, **options: Any) -> Any:
            try:
                return plant(*arguments, **options)
            except Exception as error:
                self._note(error)
                raise

        async def call_and_wait(*arguments: Any, **options: Any) -> Any:
            try:
                return await plant(*arguments, **options)
            except Exception as error:
                self._note(error)
                raise

        return functools.wraps(plant)(call_and_wait if inspect.iscoroutinefunction(plant) else call)


@contextmanager
def _logged_errors(note: Callable[[BaseException | None], None]) -> Iterator[None]:
    """Pass on the exceptions that are logged, even if the test has silenced the log."""

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if record.exc_info:
                note(record.exc_info[1])

    handler = Handler()
    loggers = [logging.getLogger(name) for name in ("clusterkit", "asyncio")]
    settings = [(logger, logger.level, logger.propagate) for logger in loggers]
    for logger in loggers:
        logger.addHandler(handler)
        if not logger.isEnabledFor(logging.ERROR):
            logger.setLevel(logging.ERROR)
            logger.propagate = False
    try:
        yield
    finally:
        for logger, level, propagates in settings:
            logger.removeHandler(handler)
            logger.setLevel(level)
            logger.propagate = propagates


def failed_assertion(run: Callable[..., object], *arguments: Any) -> list[str]:
    """Run a law that asserts its rules, and list the message of the assertion that fails."""
    try:
        run(*arguments)
    except* AssertionError as failed:
        violations = _messages(failed)
    else:
        violations = []
    return violations


def _messages(error: BaseException) -> list[str]:
    if isinstance(error, BaseExceptionGroup):
        return [message for part in error.exceptions for message in _messages(part)]
    return [str(error)]


@pytest.fixture
def plants() -> Iterator[Plants]:
    """Use it in place of ``monkeypatch`` to plant a fault, and then call `Plants.find`."""
    with Plants.context() as planted:
        yield planted
