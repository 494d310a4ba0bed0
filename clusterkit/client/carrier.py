"""The client's side of a handover: it carries its former member's backlog. See `clusterkit.client.handover`."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from math import inf
from typing import Any

import msgpack

from clusterkit.client.connection import Connection
from clusterkit.client.protocol import KEYS, PING, SLICE
from clusterkit.core.identity import NodeId
from clusterkit.core.text import one_line
from clusterkit.errors import ClusterError, NodeDown
from clusterkit.runtime import Tasks, now, until

logger = logging.getLogger("clusterkit.client")

_REDIAL = 2.0  # seconds to connect to the former member again
_STEP = 60.0  # seconds for each request; a member that falls silent is noticed long before, by its connection
_RETRY = 30.0  # seconds before a receiver that could not be reached is dialled again, since new messages wait meanwhile
_FAILURES = (ClusterError, OSError)
_LATE = "casts and published messages that %s still holds%s may arrive after later ones: %s"


class Carrier:
    """Takes over the backlogs of the members that one client has left, in the order in which it has left them.

    ``current`` returns the connection to the new member. ``request`` makes a request there that does not wait for
    `task`.
    """

    def __init__(
        self, tasks: Tasks, current: Callable[[], Connection | None], request: Callable[..., Awaitable[Any]]
    ) -> None:
        self.task: asyncio.Task[None] | None = None
        """Set while a handover is under way. The client sends no new message meanwhile."""
        self._tasks = tasks
        self._current = current
        self._request = request
        self._due: dict[Connection, None] = {}
        self._unreached: dict[str, float] = {}  # when the last attempt to dial each receiver has failed

    def take_over(self, left: Connection) -> None:
        """Begin a handover. It is repeated if the former member accepts another message meanwhile, or later."""
        left.is_left_behind = True
        if left.one_way:
            self._due[left] = None
            self.task = self.task or self._tasks.spawn(self._run(), "handover")

    async def _run(self) -> None:
        try:
            while self._due:
                del self._due[left := next(iter(self._due))]
                try:
                    await self._hand_over(left)
                except _FAILURES as error:
                    logger.warning(_LATE, left.member.name, "", _text_of(error))
        finally:
            self.task = None

    async def _hand_over(self, left: Connection) -> None:
        former = await until(now() + _REDIAL, left.open_another(left.member))
        try:
            has_published = any(operation.startswith("topic.") for operation in left.one_way)
            receivers = await _ask(former, "handover.begin", left.names, has_published)
            await asyncio.gather(*(self._carry(former, receiver) for receiver in receivers))

            if parcel := await _fetch(former, KEYS, None):
                by_key = defaultdict(list)
                for cast in msgpack.unpackb(parcel)[-1]:
                    by_key[cast[0], cast[1]].append(cast)
                await asyncio.gather(*map(self._cast_again, by_key.values()))
                await _fetch(former, KEYS, answer=True)
        finally:
            former.abort()

    async def _carry(self, former: Connection, receiver: str) -> None:
        """Carry all parcels for a receiver: through the new member or, once that has failed, directly."""
        way, direct, answer = self._current(), None, None
        with ExitStack() as stack:
            try:
                while parcel := await _fetch(former, receiver, answer):
                    answer = await _post(direct or way, receiver, parcel)
                    if answer is None and direct is None:
                        direct = await self._dial(former, receiver)
                        stack.callback(direct.abort)
                        answer = await _post(direct, receiver, parcel)
                    if answer is None:
                        raise NodeDown("that member has restarted, or runs release 0.10 or an earlier one")
            except _FAILURES as error:
                logger.warning(_LATE, former.member.name, f" for {NodeId.parse(receiver).name}", _text_of(error))

    async def _dial(self, former: Connection, receiver: str) -> Connection:
        if now() < self._unreached.get(receiver, -inf) + _RETRY:
            raise TimeoutError
        try:
            return await until(now() + PING, former.open_another(NodeId.parse(receiver)))
        except TimeoutError:
            self._unreached[receiver] = now()
            raise

    async def _cast_again(self, casts: list[list[Any]]) -> None:
        """Send the recalled casts of one key, in their order."""
        for sent, (*arguments, headers) in enumerate(casts):
            try:
                await self._request("key.cast", *arguments, timeout=_STEP, headers=headers)
            except ClusterError as error:
                logger.warning(
                    "%d casts to a key of %s may be lost: %s", len(casts) - sent, casts[0][0], _text_of(error)
                )
                return


async def _ask(connection: Connection, operation: str, *arguments: Any) -> Any:
    return (await connection.request(operation, (_STEP, *arguments), _STEP)).result()


async def _fetch(former: Connection, receiver: str, answer: Any) -> bytes:
    """Give the former member the answer to its last parcel for a receiver. Return the next one, if there is any."""
    size = await _ask(former, "handover.next", receiver, answer)
    return b"".join([await _ask(former, "handover.read", receiver, offset) for offset in range(0, size, SLICE)])


async def _post(way: Connection | None, receiver: str, parcel: bytes) -> Any:
    """Return the receiver's answer to a parcel, or None if it cannot be had this way."""
    assert way is not None
    with suppress(ClusterError):
        for offset in range(0, len(parcel), SLICE):
            answer = await _ask(way, "handover.write", receiver, offset, parcel[offset : offset + SLICE], len(parcel))
        return answer
    return None


def _text_of(error: BaseException) -> str:
    return one_line(str(error)) or "no answer in time"
