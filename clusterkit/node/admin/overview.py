"""The requests that only the dashboard needs.

===========  ==========================  =====================================================================
command      options                     answer
===========  ==========================  =====================================================================
``pulse``                                ``at``, ``incarnation``, ``actors``, ``memory``, and running totals:
                                         ``handled``, ``errors``, ``cpu``, and ``durations`` by `bucket_of`
``actors``                               the fields of `PlainReport`
``token``                                ``token``: a random text, by which a page proves that it is the dashboard's
``holding``                              ``holding``: the fields of `Holding`, or None on a node without replicas
``locate``   ``key``, ``store``,         ``exists`` (None if unknown), ``replicas``, ``leader``, ``database``;
             ``copies``                  for the store of a class of actors also ``runs_on``
===========  ==========================  =====================================================================

Timing every call would slow a busy node by several percent. Each ``pulse`` therefore lets the node time a limited
number of calls, and timing stops by itself when the requests do.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from clusterkit.core.actors.running.load import Load
from clusterkit.core.actors.running.process import Process
from clusterkit.core.kernel.failed_calls import RAISED
from clusterkit.errors import ConfigError, NoQuorum
from clusterkit.node.admin.arguments import checked_text, show
from clusterkit.node.admin.replies.actors import PlainReport
from clusterkit.node.admin.replies.status import PulseReport
from clusterkit.node.admin.replies.stores import KeyPlace
from clusterkit.node.admin.views import AdminNode, find_process
from clusterkit.runtime import entropy, memory, now, processor_time
from clusterkit.services.keyed.placement.owners import SERVER_PREFIX
from clusterkit.services.keyed.running.activation import Activation
from clusterkit.services.keyed.state.storage import STATES, has_only_receipts
from clusterkit.services.store.limits import check_key
from clusterkit.services.store.protocol.operations import SILENT
from clusterkit.services.store.protocol.placement import USUAL_COPIES
from clusterkit.services.store.protocol.quorum import voters_of
from clusterkit.services.store.ring import RingBackend
from clusterkit.services.store.routing.places import key_places

INTERNAL = "clusterkit."
"""The prefix of the names of clusterkit's own actors."""

_SHORTEST = 1e-6  # seconds; the upper bound of the first bucket
_BUCKETS_PER_DOUBLING = 4
_MAX_TIMED = 500  # calls after each request
_REFILL = 0.5  # seconds before another request allows more calls to be timed
_LINGER = 10.0  # seconds after the last request at which timing stops
_MAX_ACTORS = 100  # in one reply
_SAMPLE = 1.0  # least seconds between two samples of the actors' counts, however many dashboards ask
_READ_TIMEOUT = 1.0  # seconds to find out whether a key exists


def bucket_of(seconds: float) -> int:
    """Return the number of the histogram bucket for a duration.

    >>> bucket_of(0.0), round(bound_of(bucket_of(0.25)), 2)
    (0, 0.26)
    """
    return math.ceil(_BUCKETS_PER_DOUBLING * math.log2(max(seconds, _SHORTEST) / _SHORTEST))


def bound_of(bucket: int) -> float:
    """Return the longest duration in a bucket, in seconds."""
    return _SHORTEST * math.pow(2, bucket / _BUCKETS_PER_DOUBLING)


class Pulse:
    """The running totals of the program's own actors, and a histogram of a sample of their calls."""

    def __init__(self, node: AdminNode) -> None:
        self._node = node
        self._telemetry = node.kernel.telemetry
        self._durations: Counter[int] = Counter()  # by bucket
        self._allowance = 0
        self._refilled_at = -math.inf
        self._expiry: asyncio.TimerHandle | None = None
        self._internal: dict[int, int] = {}  # messages handled by each running internal actor, by serial number
        self._internal_ended = 0  # messages handled by the internal actors that have stopped

    def read(self) -> PulseReport:
        """Return the running totals, and let the node time a sample of the next calls. O(actors)."""
        self._refill()
        stats = self._node.stats()
        failures = sum(stats[name] for name in ("crashes", "restarts", "dead_letters"))
        seen = self._telemetry.call_failures.totals
        failures += seen.total() - seen[RAISED]  # a handler's own errors are counted where it runs
        failures += sum(count for (_, outcome), count in self._node.store.operations.items() if outcome == SILENT)
        return {
            "at": now(),
            "incarnation": self._node.kernel.id.incarnation,
            "actors": stats["actors"],
            "memory": memory(),
            "cpu": processor_time(),
            "handled": stats["handled"] - self._handled_internally(),
            "errors": self._telemetry.failed_calls + failures,
            "durations": list(self._durations.items()),
        }

    def _handled_internally(self) -> int:
        inboxes = self._node.kernel.named(INTERNAL)
        running = {inbox.serial: inbox.holder.handled for inbox in inboxes if isinstance(inbox.holder, Process)}
        self._internal_ended += sum(count for serial, count in self._internal.items() if serial not in running)
        self._internal = running
        return self._internal_ended + sum(running.values())

    def _refill(self) -> None:
        if now() < self._refilled_at + _REFILL:
            return
        self.stop()
        self._allowance, self._refilled_at = _MAX_TIMED, now()
        self._telemetry.sampler = self._timed
        self._telemetry.set_sampling(enabled=True)
        self._expiry = self._node.kernel.loop.call_later(_LINGER, self.stop)

    def _timed(self, name: str, _handler: str, seconds: float, _outcome: str) -> None:
        """Record the duration of a call that has ended.

        When the allowance is used up, no new call is timed, but this sampler stays attached. Otherwise the calls that
        are still running, which tend to be the slow ones, would be left out.
        """
        if not name.startswith(INTERNAL):
            self._durations[bucket_of(seconds)] += 1
        self._allowance -= 1
        if self._allowance == 0:
            self._telemetry.set_sampling(enabled=False)

    def stop(self) -> None:
        """Stop timing calls."""
        if self._expiry is not None:
            self._expiry.cancel()
            self._expiry = self._telemetry.sampler = None
            self._telemetry.set_sampling(enabled=False)


class Overview:
    """Answers the requests for one node."""

    def __init__(self, node: AdminNode) -> None:
        self._node = node
        self._pulse = Pulse(node)
        self._token = ""
        self._load = Load()
        self._sampled_at = -math.inf

    def close(self) -> None:
        """Stop timing calls."""
        self._pulse.stop()

    async def answer(self, command: str, options: dict[str, Any]) -> Mapping[str, Any]:
        """Answer one request. Raises `ConfigError`."""
        if not isinstance(options, dict) or not set(options) <= {"key", "store", "copies"}:
            raise ConfigError(f"options is {show(options)}: it must be a map of key, store and copies")
        if checked_text(command, "command") == "pulse":
            return self._pulse.read()
        if command == "actors":
            return self._plain_actors()
        if command == "token":
            self._token = self._token or entropy(16).hex()
            return {"token": self._token}
        if command == "holding":
            holding = self._node.store.holding()
            return {"holding": None if holding is None else holding._asdict()}
        if command == "locate":
            store, key = checked_text(options.get("store"), "store"), check_key(options.get("key", ""))
            return await self._locate(store, options.get("copies", USUAL_COPIES), key)
        raise ConfigError(f"command is {show(command)}: it must be pulse, actors, token, holding or locate")

    def _plain_actors(self) -> PlainReport:
        """Describe the slowest and the busiest of the program's actors that have no key. O(actors)."""
        own = (info for info in self._node.inspect() if not (info.name or "").startswith(INTERNAL))
        found = (find_process(self._node, info.serial) for info in own)
        actors = [actor for actor in found if actor is not None and not isinstance(actor, Activation)]
        if (time := now()) >= self._sampled_at + _SAMPLE:
            self._sampled_at = time
            self._load.add_sample(time, {actor.mailbox.serial: actor.handled for actor in actors})

        ranked, slow = self._load.rank(actors, _MAX_ACTORS, time)
        rows: list[Any] = [
            {
                "name": actor.mailbox.name or f"#{actor.mailbox.serial}",
                "kind": type(actor.actor).__name__,
                **self._load.describe(actor, time),
            }
            for actor in ranked
        ]
        return {"actors": len(actors), "slow": slow, "rows": rows}

    async def _locate(self, name: str, copies: int, key: str) -> KeyPlace:
        stores = self._node.store
        store = stores.find(name, copies, _READ_TIMEOUT)
        exists: bool | None = False
        if stores.may_have_data:
            exists = None
            with suppress(NoQuorum):
                item = await store.item(key)
                exists = item.exists and not has_only_receipts(name, item.value)
        backend, replicas, leader = stores.backend, [], None
        if isinstance(backend, RingBackend) and stores.holding() is not None:
            service, (_, part) = backend.service, key_places(name, copies)(key)
            replicas = [service.member.view.member_of(voter) for voter in voters_of(service.locator.config(part))]
            if exists is not None and service.router.knows(part):
                leader = await service.router.leader(part)
        is_database = not isinstance(backend, RingBackend)
        if not name.startswith(STATES):
            return {"exists": exists, "replicas": replicas, "leader": leader, "database": is_database}
        runs_on = self._owner(name.removeprefix(STATES), key)
        return {"exists": exists, "replicas": replicas, "leader": leader, "runs_on": runs_on, "database": is_database}

    def _owner(self, class_name: str, key: str) -> str | None:
        """Return the member that runs an actor, or would start it.

        Return None if no member has its class, or if no owner is found for the key.
        """
        if not any(SERVER_PREFIX + class_name in member.meta for member in self._node.ring.members):
            return None
        owner = self._node.actors.routes_to(class_name).owners.find(key)
        return None if owner is None else owner.name
