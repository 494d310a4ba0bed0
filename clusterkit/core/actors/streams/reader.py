"""`ReplyStream`: the caller's end of a streamed reply.

Rules:

- Pulls are always under way, so the next batch arrives while the program reads the current batch. They are never
  cancelled, because the source answers them all when the reader's end closes.
- Only the call that opens the stream may be retried. Every later error has ``executed == "maybe"``.
- The iteration ends normally only after the source has said that the generator ended normally.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from contextvars import copy_context
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from clusterkit.core.actors.handlers import Target
from clusterkit.core.actors.streams.ends import CLOSE, OPEN, PULL, READER, Batch, address_of, warm_allocator
from clusterkit.core.kernel.address import Address, as_chosen
from clusterkit.core.kernel.exceptions import after_start
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.turns import AMBIENT, inherited
from clusterkit.core.values.payload import PayloadError, decode
from clusterkit.errors import CallTimeout, ClusterError, NoSuchServer, RemoteError, ServerDown, UsageError
from clusterkit.hooks import Headers, Work, sending
from clusterkit.runtime import Tasks, now

T_co = TypeVar("T_co", covariant=True)

_ROOM = 400 << 10  # bytes of a batch
_FOREVER = 1e9  # seconds for a pull: the reader times its own waits
_CLOSING = 2.0  # seconds for which leaving the block waits for the generator's ``finally``


class ReplyStream(Generic[T_co]):
    """The items that a handler yields: ``async with ref.stream(Model.answer, "hello") as words``.

    Iterating raises the handler's exception, or a `CallError` if the stream is cut off, after the items that have
    arrived. It raises `CallTimeout` if the next item takes longer than the timeout, after which you may read on.
    Leaving the block closes the generator. That waits up to two seconds for the generator's ``finally``, which also
    runs if the reader is cancelled, dies or is cut off. An item that cannot be sent raises `UnsupportedPayload` or
    `MessageTooLarge`.

    A stream opens in mailbox order, and works in the same way from a client. A client's stream is also cut off if the
    client loses its member. Hooks and traces see one call, which lasts as long as the stream. Metrics time only its
    opening.

    The generator runs at most four batches ahead, however long the reader pauses. A batch has up to 64 items and 400
    KiB, or one larger item. If the `Ref` does not copy values, a batch has 16 items. An `asyncio.timeout` or a
    lock around a ``yield`` also interrupts a generator that waits for its reader, and no item is lost. If that happens
    again during the same pause, the generator learns of it when the reader continues.

    A closing node first gives the stream half of `Config.drain_timeout` to finish.
    When the actor stops, the generator's ``finally`` runs before ``terminate``. Only a generator that stops its own
    actor with ``node.stop`` may run to its end. After ``raise Stop``, the reader gets `ServerDown`.
    """

    def __init__(
        self,
        kernel: Kernel,
        send: Callable[..., Awaitable[Any]],
        work: Work,
        target: Target,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        *,
        is_chosen: bool = False,
    ) -> None:
        self._kernel = kernel
        self._send = send  # as `Kernel.call`, without the address
        self._is_chosen = is_chosen  # whether the actor has a `ChosenAddress`, so that its errors are copied too
        self._work = work
        _, timeout, self._signature = target
        self._timeout = timeout or kernel.config.call_timeout
        self._arguments = args, kwargs

        self._is_used = False  # whether the block has been entered, which is allowed once
        self._items: deque[Any] = deque()  # received but not yet read
        self._is_packed = False  # whether those items must be decoded
        self._pulls: deque[asyncio.Task[Batch | Exception]] = deque()  # the oldest first; at most two
        # None while the stream is open. Otherwise what a read raises when no items are left: `StopAsyncIteration` after
        # the last batch, the error that ended the stream, or `UsageError` before and after the block.
        self._outcome: Exception | None = UsageError(f"{self!r} must be read inside its `async with` block")
        self._timed_out: CallTimeout | None = None  # the error of the last wait, if it timed out
        self._release: Callable[[], object] = lambda: None  # gives back this reader's end, which tells the source

    def __repr__(self) -> str:
        return f"<ReplyStream of {self._work.owner}.{self._work.name}>"

    async def __aenter__(self) -> Self:
        if self._is_used:
            raise UsageError(f"{self!r} has been used: call stream() again for each `async with` block")
        self._kernel.home.check()
        self._is_used = True
        self._context = copy_context()  # what the hooks set must not reach the block, which another task may leave
        self._hooks: AbstractContextManager[Headers] = sending(self._work)
        headers = self._context.run(self._hooks.__enter__)
        try:
            self._source = await self._open(headers)
        except BaseException as error:
            self._leave(error)
            raise
        self._tasks = Tasks("stream", logged=False)
        self._tasks.context.run(AMBIENT.set, None)
        self._outcome = None
        self._start_pull()
        if self._source.node is not None and not self._kernel.is_relay:  # a client may reorder requests
            self._start_pull()  # so that both nodes work at the same time
        return self

    async def _open(self, headers: Headers) -> Address:
        kernel, name, began = self._kernel, self._work.name, now()
        warm_allocator()
        end, self._release = await kernel.borrow_end(self._timeout)
        args, kwargs = self._arguments
        self._arguments = (), {}
        kwargs = {**kwargs, READER: f"{end}#{min(_ROOM, kernel.config.message_limit // 2)}"}
        left = max(self._timeout - (now() - began), 0.001)
        source = address_of(kernel, await self._send(OPEN + name, args, kwargs, left, self._signature, headers))
        return as_chosen(source) if self._is_chosen else source

    def _start_pull(self) -> None:
        self._pulls.append(self._tasks.spawn(self._next_batch(), self._work.name))

    async def _next_batch(self) -> Batch | Exception:
        if self._outcome is not None:
            return self._outcome
        try:
            batch = Batch(*await self._kernel.call(self._source, PULL, (), {}, _FOREVER))
        except Exception as error:  # noqa: BLE001 - the reader raises it
            is_source_gone = type(error) is NoSuchServer and error.target == f"{self._source.to}.{PULL}"
            if not is_source_gone:
                return after_start(error)
        else:
            if batch.items or batch.is_last:
                return batch
        why = "the actor's node has lost its connection to this node"
        if self._kernel.is_relay:
            why = "the client's member is stopping, or has lost its connection to the client or to the actor's node"
        return ServerDown(f"{self!r} was cut off, because {why}", executed="maybe")

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T_co:
        if not self._items or AMBIENT.get() is not None:
            await self._wait()
        item: Any = self._items.popleft()
        try:
            if self._is_packed:
                item = decode(item, "item", self._signature.result, self._kernel)
        except PayloadError as error:
            self._end(failure := RemoteError("PayloadError", f"an item of {self!r} cannot be read: {error}"))
            raise failure from error
        return item  # type: ignore[no-any-return]

    async def _wait(self) -> None:
        """Wait until an item is available.

        Raises `CallTimeout` if the deadline has passed. If the stream has ended and no item is left, raises the
        stream's error or `StopAsyncIteration`.
        """
        until, _ = inherited(now() + self._timeout)
        self._timed_out = None
        while self._items or self._outcome is None:
            if (left := until - now()) <= 0:
                text = f"no item came in time from {self._work.owner}.{self._work.name}"
                self._timed_out = CallTimeout(text, node=self._source.node or self._kernel.id, executed="maybe")
                raise self._timed_out
            if self._items:
                return
            pull = self._pulls[0]
            if not pull.done():
                await asyncio.wait([pull], timeout=left)
            if pull.done() and self._outcome is None and pull is self._pulls[0]:  # another task may read too
                self._take(self._pulls.popleft().result())
                if self._items:
                    return
        raise self._outcome.with_traceback(None) if type(self._outcome) is StopAsyncIteration else self._outcome

    def _take(self, batch: Batch | Exception) -> None:
        if isinstance(batch, Exception):
            self._outcome = batch
            return
        self._items.extend(batch.items)
        self._is_packed = batch.is_packed
        if batch.is_last:
            self._outcome = StopAsyncIteration()
        else:
            self._start_pull()

    def _end(self, outcome: Exception) -> None:
        self._items.clear()
        self._outcome = outcome
        self._pulls.clear()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        failure = self._timed_out if isinstance(self._outcome, StopAsyncIteration | None) else self._outcome
        is_open = self._outcome is None
        self._end(UsageError(f"{self!r} must be read inside its `async with` block"))
        try:
            if is_open and failure is None and not isinstance(error, asyncio.CancelledError):
                with suppress(ClusterError):  # the source's monitor ends the generator anyway
                    await self._kernel.call(self._source, CLOSE, (), {}, min(self._timeout, _CLOSING))
        finally:
            self._leave(failure)

    def _leave(self, error: BaseException | None) -> None:
        self._release()
        self._context.run(self._hooks.__exit__, None if error is None else type(error), error, None)
