"""Undeliverable casts and info messages: logs them, and explains them to the sending node.

A wrong name or wrong arguments are a programming error, but a cast has no reply that would reveal it. So when REFUSED
gives such a reason, the sender asks the other node which messages were refused and why, with one request at a time.
"""

from collections import Counter

from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.calls import Outcome, Question
from clusterkit.core.kernel.endpoint import KernelEndpoint
from clusterkit.core.kernel.events import DeadLetter
from clusterkit.core.kernel.mailbox import advice_for
from clusterkit.core.kernel.request import Request
from clusterkit.core.transport.link import Link
from clusterkit.core.values.payload import PayloadError, decode, encode
from clusterkit.core.wire.messages import Code, pack_call, pack_refused, pack_reply
from clusterkit.core.wire.outgoing import Lane, Notice
from clusterkit.core.wire.proof import Role

UNTAKEN = "clusterkit.untaken"  # the service name for the request
_MISTAKES = {
    Code.NO_SERVER: "no server of that name",
    Code.NO_METHOD: "no handler accepts it",
    Code.BAD_ARGUMENTS: "the arguments do not fit",
}
_REASONS: dict[str, str] = {
    **{str(code): reason for code, reason in _MISTAKES.items()},
    Code.MAILBOX_FULL: f"the mailbox is full{advice_for('')}",
    Code.SERVER_DOWN: "the actor or its node is stopping",
}
_MAX_REPORTED = 64  # kinds of failure in one reply
_LONGEST = 1_024  # characters of a reason
_OWN = "clusterkit."
_REPLY_TIMEOUT = 60.0  # seconds
_REPLY_LANE = int(Lane.REPLY)


class Untaken:
    """Undeliverable messages to this node, and from this node to others."""

    def __init__(self, endpoint: KernelEndpoint) -> None:
        self._endpoint = endpoint
        self._unreported: dict[Link, Counter[tuple[str | int, Code]]] = {}  # for REFUSED, once per loop iteration
        self._reasons: dict[Link, dict[tuple[str, Code], str]] = {}  # by peer, until it asks
        self._refused: dict[Link, Counter[tuple[str | int, str]]] = {}  # by peer, while a request is in flight
        self._explained: dict[Link, list[tuple[str, str, str]]] = {}  # by peer: a reply may overtake its REFUSED

    # -- the receiver's side

    def refuse(self, request: Request, to: str | int, target: str, code: Code, reason: str) -> None:
        """Report a message that no mailbox or handler accepted. ``target`` names the actor and handler for display."""
        endpoint, link = self._endpoint, request.link
        endpoint.dead(endpoint.id, target, reason, "no", code)
        endpoint.losses.add(endpoint.id.name, target, code, reason)
        if link is None or link.role is not Role.NODE:
            return
        if not self._unreported:
            endpoint.loop.call_soon(self._report)
        self._unreported.setdefault(link, Counter())[to, code] += 1
        if code in _MISTAKES:
            reasons = self._reasons.setdefault(link, {})
            if len(reasons) < _MAX_REPORTED:
                reasons[target, code] = reason[:_LONGEST].encode("utf-8", "replace").decode()

    def _report(self) -> None:
        unreported, self._unreported = self._unreported, {}
        for link, counts in unreported.items():
            if link.parting:
                continue  # it gets a goodbye, and needs no more reports
            for (to, code), count in counts.items():
                link.send_always(Notice(pack_refused(to, code, count), Lane.REQUEST))

    def asked(self, link: Link, number: int) -> None:
        """Reply to a peer with the messages that were refused, and why."""
        reasons = self._reasons.pop(link, {})
        answer = encode([[target, code.value, reason] for (target, code), reason in reasons.items()])
        link.send_always(Notice(pack_reply(number, answer), _REPLY_LANE))

    # -- the sender's side

    def note_refused(self, link: Link, to: str | int, code: str, count: int) -> None:
        """Log refused messages. If the reason is a programming error, first ask the peer for the details."""
        if str(to).startswith(_OWN):
            return
        refused = self._refused.get(link, Counter())
        if code not in _MISTAKES or (len(refused) >= _MAX_REPORTED and (to, code) not in refused):
            self._log(link, {(to, code): count})
            return
        is_asked = link in self._refused
        refused[to, code] += count
        self._refused[link] = refused
        if not is_asked:
            self._ask(link, refused)

    def _ask(self, link: Link, refused: Counter[tuple[str | int, str]]) -> None:
        asked = dict(refused)
        refused.clear()
        request = Question(
            self._endpoint.loop, Address(link.peer, UNTAKEN), "", lambda outcome: self._answered(link, asked, outcome)
        )
        number = self._endpoint.new_number()
        request.send(link, number, pack_call(number, UNTAKEN, "", _REPLY_TIMEOUT, encode([]), None))

    def _answered(self, link: Link, asked: dict[tuple[str | int, str], int], outcome: Outcome) -> None:
        _, is_answer, value = outcome
        reports = _read(value) if is_answer else []
        for target, _, reason in reports:
            self._endpoint.events.notify(DeadLetter(link.peer, target, reason, "no"))
        if reports:
            self._explained[link] = reports
        self._log(link, asked)
        if refused := self._refused.pop(link, None):
            self._refused[link] = refused
            self._ask(link, refused)

    def _log(self, link: Link, refused: dict[tuple[str | int, str], int]) -> None:
        """Log how many messages each actor has refused, with the handler and the reason if the peer has named them."""
        reports = self._explained.get(link, ())
        for (to, code), count in refused.items():
            actor = to if isinstance(to, str) else f"#{to}"
            named = [report for report in reports if report[1] == code and report[0].startswith(f"{actor}.")]
            target = ", ".join(report[0] for report in named) or actor
            reason = "; ".join(report[2] for report in named) or _REASONS.get(code, code)
            self._endpoint.losses.add(link.peer.name, target, code, reason, count)

    def forget(self, link: Link) -> None:
        """Forget the peer's session."""
        self._unreported.pop(link, None)
        self._reasons.pop(link, None)
        self._log(link, self._refused.pop(link, Counter()))
        self._explained.pop(link, None)


def _read(answer: bytes) -> list[tuple[str, str, str]]:
    """Decode a peer's reply. An invalid reply counts as empty."""
    try:
        return [(str(target), str(code), str(reason)) for target, code, reason in decode(answer)]
    except PayloadError, TypeError, ValueError:
        return []
