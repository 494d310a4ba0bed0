"""How a client repeats a write through a Portal, by the rules of `clusterkit.store.client.repeats`.

The query is the write itself, with the step ``ASK``. A Portal of release 0.9 ignores the step, and simply writes.
"""

import asyncio
from typing import Any

from clusterkit.portal.failures import UNKNOWN_WRITE
from clusterkit.portal.link import Calls
from clusterkit.portal.messages import proto
from clusterkit.runtime import now
from clusterkit.store.protocol.tickets import expects_value


class Repeater:
    """Sends the requests of one client. While it asks about a write, later requests for that key stay behind it."""

    def __init__(self) -> None:
        self._last_held: dict[str, asyncio.Event] = {}  # by key; set when that request is sent

    async def ask(self, calls: Calls, request: Any, in_doubt_since: float | None) -> Any:
        """Return the response to a request. The reason `UNKNOWN_WRITE` means that the store may have forgotten it."""
        earlier = self._last_held.get(request.key)
        if in_doubt_since is None and earlier is None:
            return await calls.ask(request)
        forgotten = None
        own = self._last_held[request.key] = asyncio.Event()
        try:
            if in_doubt_since is not None:
                request.step = proto.ASK
                answer = await calls.ask(request)
                if _reason(answer) != UNKNOWN_WRITE:
                    return answer
                if now() - in_doubt_since >= answer.memory:
                    if not expects_value(request.version):  # a version that still matches would prove that it is new
                        return answer
                    forgotten = answer
                request.step = proto.WRITE
            if earlier is not None:
                await earlier.wait()
        finally:
            own.set()
            if self._last_held.get(request.key) is own:
                del self._last_held[request.key]
        answer = await calls.ask(request)
        if forgotten is not None and _reason(answer) == "conflict":
            return forgotten
        return answer


def renew_claim(request: Any, answer: Any) -> bool:
    """Prepare a put to be sent again, and return True, if only its ticket has kept it from creating a missing key."""
    if _reason(answer) != "conflict" or answer.HasField("item") or expects_value(request.version):
        return False
    former, request.version = request.version, answer.missing_version
    return bool(request.version != former)  # a Portal of release 0.9 does not pass the version on


def _reason(answer: Any) -> str:
    return answer.reason if type(answer) is proto.ErrorResponse else ""
