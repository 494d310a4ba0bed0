"""`contextmanager` and `asynccontextmanager` that let any exception pass through unchanged.

The versions in `contextlib` end by assigning to the exception's ``__traceback__``. A frozen dataclass refuses that, and
the program then gets a ``FrozenInstanceError`` instead of its own exception. The versions here differ in nothing else.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncContextDecorator, ContextDecorator
from functools import partial, wraps
from types import TracebackType
from typing import Any, Self, TypeVar

T = TypeVar("T")

_NO_YIELD = "the generator of a context manager did not yield"
_SECOND_YIELD = "the generator of a context manager yielded twice"


def contextmanager[**P, T](function: Callable[P, Iterator[T]]) -> Callable[P, "GeneratorBlock[T]"]:
    """Turn a generator function that yields once into a function that returns a context manager."""

    @wraps(function)
    def make(*args: P.args, **kwargs: P.kwargs) -> GeneratorBlock[T]:
        return GeneratorBlock(partial(function, *args, **kwargs))

    return make


def asynccontextmanager[**P, T](function: Callable[P, AsyncIterator[T]]) -> Callable[P, "AsyncGeneratorBlock[T]"]:
    """Do what `contextmanager` does, for ``async with``."""

    @wraps(function)
    def make(*args: P.args, **kwargs: P.kwargs) -> AsyncGeneratorBlock[T]:
        return AsyncGeneratorBlock(partial(function, *args, **kwargs))

    return make


class GeneratorBlock(AbstractContextManager[T], ContextDecorator):
    """A context manager that runs a generator. It can also decorate a function."""

    def __init__(self, start: Callable[[], Any]) -> None:
        self._start = start
        self._generator: Generator[T] = start()

    def _recreate_cm(self) -> Self:
        return type(self)(self._start)

    def __enter__(self) -> T:
        try:
            return next(self._generator)
        except StopIteration:
            raise RuntimeError(_NO_YIELD) from None

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        try:
            if error is None:
                next(self._generator)
            else:
                self._generator.throw(error)
        except StopIteration as stop:
            return error is not None and stop is not error
        except BaseException as raised:
            if _has_passed(error, raised, trace):
                return False
            raise
        self._generator.close()
        raise RuntimeError(_SECOND_YIELD)


class AsyncGeneratorBlock(AbstractAsyncContextManager[T], AsyncContextDecorator):
    """A context manager that runs an asynchronous generator. It can also decorate an ``async`` function."""

    def __init__(self, start: Callable[[], Any]) -> None:
        self._start = start
        self._generator: AsyncGenerator[T] = start()

    def _recreate_cm(self) -> Self:
        return type(self)(self._start)

    async def __aenter__(self) -> T:
        try:
            return await anext(self._generator)
        except StopAsyncIteration:
            raise RuntimeError(_NO_YIELD) from None

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        try:
            await (anext(self._generator) if error is None else self._generator.athrow(error))
        except StopAsyncIteration as stop:
            return error is not None and stop is not error
        except BaseException as raised:
            if _has_passed(error, raised, trace):
                return False
            raise
        await self._generator.aclose()
        raise RuntimeError(_SECOND_YIELD)


def _has_passed(error: BaseException | None, raised: BaseException, trace: TracebackType | None) -> bool:
    """Return whether a generator has let the block's exception through, and if so restore its traceback.

    A generator turns the exceptions that end an iteration into a `RuntimeError` (PEP 479).
    """
    is_stop = isinstance(error, (StopIteration, StopAsyncIteration))
    if error is None or not (
        raised is error or (is_stop and type(raised) is RuntimeError and raised.__cause__ is error)
    ):
        return False
    BaseException.with_traceback(error, trace)
    return True
