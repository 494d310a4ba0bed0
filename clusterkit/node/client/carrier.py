"""The client's side of a handover: it carries its former member's backlog. See `clusterkit.node.client.handover`."""

import asyncio
import logging
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from math import inf
from typing import Any

import msgpack

from clusterkit.base.identity import NodeId
from clusterkit.base.text import one_line
from clusterkit.errors import ClusterError, MailboxFull, NodeDown
from clusterkit.node.client.connection import ClientConnection
from clusterkit.node.client.protocol import KEYS, PING, SLICE
from clusterkit.runtime import Tasks, now, until
from clusterkit.services.keyed.relayed import RelayedCast

logger = logging.getLogger("clusterkit.client")

_REDIAL = 2.0  # seconds to reconnect to the former member, or to wait for a connection to the new member
_STEP = 60.0  # seconds for each request; a member that falls silent is noticed long before, by its connection
_RETRY = 30.0  # seconds before a receiver that could not be reached is dialled again, since new messages wait meanwhile
_PAUSE = 0.1  # seconds before a refused cast is sent again
_FAILURES = (ClusterError, OSError)
_LATE = "casts and published messages that %s still holds%s may arrive after later ones: %s"


class Carrier:
    """Takes over the backlogs of the members that one client has left, in the order in which it has left them.

    ``current`` returns the connection to the new member, and waits for one until a deadline. A recalled cast waits
    ``call_timeout`` seconds for a member that holds its class.
    """

    def __init__(
        self, tasks: Tasks, current: Callable[[float], Awaitable[ClientConnection]], call_timeout: float
    ) -> None:
        self.task: asyncio.Task[None] | None = None
        """Set while a handover is under way. The client sends no new message meanwhile."""
        self._tasks = tasks
        self._current = current
        self._timeout = min(call_timeout, _STEP)
        self._due: dict[ClientConnection, None] = {}  # the former connections whose handover has not begun, in order
        self._unreached: dict[str, float] = {}  # when the last attempt to dial each receiver has failed

    def take_over(self, left: ClientConnection) -> None:
        """Start a handover of the messages that the member of the abandoned connection ``left`` still holds.

        Call this method again whenever that member accepts another message.
        """
        left.is_left_behind = True
        if left.one_way:
            self._due[left] = None
            self.task = self.task or self._tasks.spawn(self._run(), "handover")

    async def _run(self) -> None:
        try:
            await self._hand_over_all()
        finally:
            self.task = None

    async def _hand_over_all(self) -> None:
        while self._due:
            del self._due[left := next(iter(self._due))]
            try:
                await self._hand_over(left)
            except _FAILURES as error:
                logger.warning(_LATE, left.member.name, "", _text_of(error))

    async def _hand_over(self, left: ClientConnection) -> None:
        former = await until(now() + _REDIAL, left.open_again())
        try:
            has_published = any(operation.startswith("topic.") for operation in left.one_way)
            receivers = await _ask(former, "handover.begin", left.names, has_published)
            await asyncio.gather(*(self._carry(former, receiver) for receiver in receivers))

            # Casts to keys come back to the client, which sends them again and then confirms that.
            if parcel := await _fetch(former, KEYS, None):
                by_key: dict[tuple[str, str], deque[RelayedCast]] = defaultdict(deque)
                for cast in map(RelayedCast._make, msgpack.unpackb(parcel)[-1]):
                    by_key[cast.class_name, cast.key].append(cast)
                while any(by_key.values()):
                    await asyncio.gather(*map(self._cast_again, by_key.values()))
                    await self._hand_over_all()  # a member that was left meanwhile has the first of these casts
                await _fetch(former, KEYS, answer=True)
        finally:
            former.abort()

    async def _carry(self, former: ClientConnection, receiver: str) -> None:
        """Carry all parcels from the former member to ``receiver``.

        The parcels go through the client's new member. Once that route has failed, they go directly to the receiver.
        """
        direct, answer = None, None
        with ExitStack() as stack:
            try:
                way = await self._current(now() + _REDIAL)
                while parcel := await _fetch(former, receiver, answer):
                    answer = await _post(direct or way, receiver, parcel)
                    if answer is None and direct is None:
                        direct = await self._dial(former, receiver)
                        stack.callback(direct.abort)
                        answer = await _post(direct, receiver, parcel)
                    if answer is None:
                        raise NodeDown("that member has restarted")
            except _FAILURES as error:
                logger.warning(_LATE, former.member.name, f" for {NodeId.parse(receiver).name}", _text_of(error))

    async def _dial(self, former: ClientConnection, receiver: str) -> ClientConnection:
        if now() < self._unreached.get(receiver, -inf) + _RETRY:
            raise TimeoutError
        try:
            return await until(now() + PING, former.open_another(NodeId.parse(receiver)))
        except TimeoutError:
            self._unreached[receiver] = now()
            raise

    async def _cast_again(self, casts: deque[RelayedCast]) -> None:
        """Send the recalled casts of one key in their order. Stop if the client has moved again."""
        deadline = now() + _STEP  # until which the next cast may wait for room
        try:
            while casts:
                connection = await self._current(now() + _STEP)
                if self._due:
                    return
                cast = casts[0]
                arguments = self._timeout, cast.class_name, cast.key, cast.handler, cast.args, cast.kwargs
                try:
                    # Perhaps only the former member holds the class, and all other messages of the client wait.
                    reply = await connection.request("key.cast", arguments, _STEP + PING, cast.headers)
                except (NodeDown, MailboxFull) as error:
                    if error.executed != "no":
                        raise
                    await asyncio.sleep(_PAUSE)
                else:
                    if isinstance(reply.error, MailboxFull) and now() < deadline:
                        continue
                    reply.result()
                    casts.popleft()
                    deadline = now() + _STEP
        except ClusterError as error:
            logger.warning("%d casts to a key of %s may be lost: %s", len(casts), casts[0].class_name, _text_of(error))
            casts.clear()


async def _ask(connection: ClientConnection, operation: str, *arguments: Any) -> Any:
    return (await connection.request(operation, (_STEP, *arguments), _STEP)).result()


async def _fetch(former: ClientConnection, receiver: str, answer: Any) -> bytes:
    """Fetch the next parcel for ``receiver`` from the former member, or empty bytes if no parcel is left.

    ``answer`` is the receiver's answer to the previous parcel, and is passed on to the former member.
    """
    size = await _ask(former, "handover.next", receiver, answer)
    return b"".join([await _ask(former, "handover.read", receiver, offset) for offset in range(0, size, SLICE)])


async def _post(way: ClientConnection, receiver: str, parcel: bytes) -> Any:
    """Send a parcel through the connection ``way``, and return the receiver's answer, or None without an answer."""
    with suppress(ClusterError):
        for offset in range(0, len(parcel), SLICE):
            answer = await _ask(way, "handover.write", receiver, offset, parcel[offset : offset + SLICE], len(parcel))
        return answer
    return None


def _text_of(error: BaseException) -> str:
    return one_line(str(error)) or "no answer in time"
