"""Sends a call of `Actors.idempotent` until it has an answer. `services.keyed.model.receipts` has the rules."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import sha256
from math import inf
from typing import Any
from uuid import UUID  # noqa: TID251 - only the class

from msgpack import unpackb

from clusterkit import errors
from clusterkit.base.backoff import Backoff
from clusterkit.base.checks import Duration
from clusterkit.base.foreign_errors import add_note
from clusterkit.core.actors.handlers import IDEMPOTENT, check_timeout
from clusterkit.core.actors.ref import TEMPORARY
from clusterkit.core.kernel.exceptions import unpack_exception
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.turns import RUNS_SINCE, inherited
from clusterkit.core.values.canonical import canonical
from clusterkit.core.values.packer import pack
from clusterkit.core.values.payload import PayloadError, convert, decode, encode
from clusterkit.core.values.signatures import UNTYPED, Signature
from clusterkit.hooks import Headers
from clusterkit.runtime import entropy, now, rng, wall_time
from clusterkit.services.keyed.model.defaults import without_defaults
from clusterkit.services.keyed.model.receipts import BEGUN, LATE, RAISED, RETURNED, TOO_LARGE, Envelope, Receipt
from clusterkit.services.keyed.running.receipt_gate import is_in_idempotent_call

CallId = str | int | UUID | tuple[str | int | UUID, ...]
_MAX_KEYS = 10_000  # keys that a view or a `Repeater` remembers; the promise of `idempotent` does not depend on this
_REPEATED = (*TEMPORARY, errors.CallTimeout, errors.NoQuorum, errors.NotSaved)
_LOST = {
    TOO_LARGE: ("too_large", "it has run, but its result was too large to keep"),
    BEGUN: ("unfinished", "its handler has not answered, and a part of its changes may be saved"),
    LATE: ("late", "it arrived long after its timeout, or the clocks of the machines differ by over five minutes"),
}
_EXPIRED = (
    "its job first ran over `keep` seconds ago, so the call may have run and lost its receipt, which a longer keep does"
    " not bring back. Read the state, and if the job's calls may run again, retry it with repeat_calls=True"
)


class Idempotency:
    """The arguments of `Actors.idempotent`, and the keys and methods that its view has called since its last error."""

    def __init__(self, given: CallId | None, keep: Duration, *, compare: bool) -> None:
        parts = given if isinstance(given, tuple) and given else (given,)
        if given is None:
            parts = ()
        if not all(isinstance(part, (str, int, UUID)) and type(part) is not bool and part != "" for part in parts):
            text = "it must be None, text that is not empty, a whole number, a UUID, or a tuple of the last three"
            raise errors.ArgumentError(f"the id of a call is {given!r:.80}: {text}")
        self.parts, self.keep, self.compare = [*map(str, parts)], check_timeout(keep, "keep"), compare
        self.used: set[tuple[str, str]] = set()


class Repeater:
    """The calls of `Actors.idempotent` to the class with this ``name``. ``call`` sends one attempt."""

    def __init__(self, name: str, call: Callable[..., Awaitable[Any]], kernel: Kernel) -> None:
        self._name = name
        self._call = call
        self._kernel = kernel
        self._finished: dict[str, list[bytes]] = {}  # by key, for the next `Envelope`

    async def call(
        self,
        view: Idempotency,
        key: str,
        handler: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        timeout: float,
        signature: Signature,
        headers: Headers = None,
    ) -> Any:
        """Like `KeySender.call`, but repeat the call until it is answered, and return the result from its receipt."""
        target, maximum = f"{self._name}[{key!r:.80}].{handler}", self._kernel.max_message
        _check_use(view, key, handler, target)
        try:
            packed = encode(args, "args", signature.arguments, maximum=maximum)
            named = encode(kwargs, "kwargs", signature.named, maximum=maximum) if kwargs else None

            # With an id, the receipt is filed under a name, and a digest shows whether the arguments are the same.
            name, digest, brief, keep, expires = b"", b"", b"", 0.0, inf
            if view.parts:
                name, keep = sha256(json.dumps([key, handler, *view.parts]).encode()).digest()[:16], view.keep
                digest, brief = _digests([unpackb(packed), named and unpackb(named)], args, kwargs, signature)
                expires = (RUNS_SINCE.get() or inf) + keep

            # All attempts carry the same envelope, by which the key recognizes a repetition.
            until = 0.0 if wall_time() > expires else wall_time() + timeout  # previous_release: expired calls
            call = Envelope(entropy(16), until, name, digest, keep, self._finished.pop(key, []), brief, expires)
            send = partial(self._call, key, IDEMPOTENT + handler, ([*call], packed, named), {}, headers=headers)
            receipt, is_in_doubt = await _repeat(send, timeout, target)

            # If no attempt can still arrive and there is no id, the next call tells the key to drop this receipt.
            if not (is_in_doubt or name):
                if len(self._finished) >= _MAX_KEYS:
                    self._finished.clear()
                self._finished.setdefault(key, []).append(call.token)

            if view.compare and not receipt.is_for(call):
                advice = "for the same request, pass compare=False; use another id only for a new one"
                raise errors.IdReused(f"{target} has already run with this id and other arguments: {advice}")
            return self._result(receipt, call, signature, target)
        except BaseException:
            view.used.clear()  # the program may start again from its first call
            raise

    def _result(self, receipt: Receipt, call: Envelope, signature: Signature, target: str) -> Any:
        if receipt.state == RAISED:
            raised = unpack_exception(receipt.outcome)
            add_note(raised, f"raised by {target}" + (" in an earlier call with this id" if receipt.digest else ""))
            raise raised
        if receipt.state != RETURNED:
            reason, why = _LOST[receipt.state]
            if receipt.state == LATE and call.expires < inf:
                reason, why = "expired", _EXPIRED
            lost = errors.ResultLost(f"{target} was not run again: {why}", target=target, executed="maybe")
            lost.reason = reason
            raise lost
        try:
            return decode(receipt.outcome, "reply", signature.result, self._kernel, is_stored=True)
        except PayloadError as error:
            raise errors.RemoteError("PayloadError", f"the reply of {target} cannot be read: {error}") from error


def _digests(sent: Any, args: tuple[Any, ...], kwargs: dict[str, Any], signature: Signature) -> tuple[bytes, bytes]:
    """Return `Envelope.digest` and `Envelope.brief`. ``sent`` has the arguments as msgpack unpacks them."""
    text = brief = canonical(sent)
    if "({" in text:  # otherwise there is no object
        converted = convert(args, "args", signature.arguments), convert(kwargs, "kwargs", signature.named) or None
        brief = canonical(unpackb(pack(without_defaults(converted))))
    return sha256(text.encode()).digest()[:8], b"" if brief == text else sha256(brief.encode()).digest()[:8]


def _check_use(view: Idempotency, key: str, handler: str, target: str) -> None:
    """Raise `UsageError` for a call that would silently run twice, or not at all."""
    if not view.parts and is_in_idempotent_call():
        raise errors.UsageError(f"{target} needs an id, because this handler may run again: take one as an argument")
    if (key, handler) in view.used:
        raise errors.UsageError(
            f"this view has already called {target}, and its id allows one such call. Give each call its own id,"
            " as in idempotent((id, number)), and read without one. To repeat the call, use idempotent(id) again"
        )
    if view.parts and len(view.used) < _MAX_KEYS:
        view.used.add((key, handler))


async def _repeat(send: Callable[..., Awaitable[Any]], timeout: float, target: str) -> tuple[Receipt, bool]:
    """Return the answer, and whether an earlier attempt may have run or may still arrive."""
    deadline, backoff, is_in_doubt = inherited(now() + timeout)[0], None, False
    while True:
        try:
            reply = await send(max(deadline - now(), 0.001), UNTYPED)
            return Receipt(*reply[:3])._replace(brief=b"".join(reply[3:4])), is_in_doubt
        except errors.OperationError as error:
            # Once any attempt may have run, no later error may claim that the call has not.
            if is_in_doubt := is_in_doubt or error.executed == "maybe":
                error.executed = "maybe"

            backoff = backoff or Backoff(0.05, 1.0, rng("retry"))
            is_final = not isinstance(error, _REPEATED) or getattr(error, "reason", "") == "invalid"
            if now() + (delay := backoff.next()) >= deadline or is_final:
                raise
        except TypeError as error:
            if not str(error).startswith(f"no handler is named '{IDEMPOTENT}"):
                raise
            text = f"{target} cannot be called through idempotent(), because its actor has no key: give isolated a key="
            raise errors.NoSuchMethod(text, target=target, executed="maybe" if is_in_doubt else "no") from None
        await asyncio.sleep(delay)
