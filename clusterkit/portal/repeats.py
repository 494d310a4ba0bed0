"""How a client repeats a write through a Portal, by the rules of `clusterkit.services.store.routing.repeats`.

Before it repeats a write, the client asks whether the write was applied. That query is the write's own message, with
the step ``ASK``.
"""

import asyncio
from typing import Any

from clusterkit.portal.failures import UNKNOWN_WRITE
from clusterkit.portal.link import Calls
from clusterkit.portal.messages import proto
from clusterkit.runtime import waking_clock
from clusterkit.services.store.protocol.tickets import expects_value


class Repeater:
    """Sends the requests of one client, and repeats a write only after asking whether it was already applied.

    While it waits for that answer, it holds back later requests for the same key, so that they keep their order.
    """

    def __init__(self) -> None:
        self._last_held: dict[str, asyncio.Event] = {}  # by key; set when that request is sent

    async def ask(self, calls: Calls, request: Any, in_doubt_since: float | None) -> Any:
        """Send a request, and return its response.

        For a write that may already have been applied, ``in_doubt_since`` is when it was first sent, on `waking_clock`.
        A response with the reason `UNKNOWN_WRITE` means that the store can no longer tell whether it was applied.
        """
        earlier = self._last_held.get(request.key)
        if in_doubt_since is None and earlier is None:
            return await calls.ask(request)

        # Take a place in this key's queue, so that later requests do not overtake this one while it is held back.
        forgotten = None
        own = self._last_held[request.key] = asyncio.Event()
        try:
            if in_doubt_since is not None:
                request.step = proto.ASK
                answer = await calls.ask(request)
                if _reason(answer) != UNKNOWN_WRITE:
                    return answer

                # The store does not know the write. By itself, that proves that it was not applied only if the
                # store's memory reaches back to the first attempt.
                if waking_clock()() - in_doubt_since >= answer.memory:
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
            return forgotten  # the forgotten first attempt may itself have changed the version
        return answer


def renew_claim(request: Any, answer: Any) -> bool:
    """Return whether a put that expects a missing key should be sent again, and update its version for that.

    Such a put gets a conflict although the key is missing if it names an outdated ticket; see
    `clusterkit.services.store.protocol.tickets`. The response then has the version with which the put can create the
    key.
    """
    if _reason(answer) != "conflict" or answer.HasField("item") or expects_value(request.version):
        return False
    former, request.version = request.version, answer.missing_version
    return bool(request.version != former)  # the same version would only conflict again


def _reason(answer: Any) -> str:
    return answer.reason if type(answer) is proto.ErrorResponse else ""
