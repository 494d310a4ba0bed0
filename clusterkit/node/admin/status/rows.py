"""The rows of ``clusterkit status`` about members, actors, messages and the event loop. Each uses bounded memory.

Events that differ only in numbers or quoted values share one line, which shows the latest of them. Each member
remembers up to 64 lines per row.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from clusterkit.base.tally import Counted, RecentCounts
from clusterkit.base.text import span
from clusterkit.core.gossip.members import MemberRemoved
from clusterkit.core.kernel.events import STILL_TRIED, ActorStopped, DeadLetter, LinkDown
from clusterkit.core.kernel.losses import is_internal
from clusterkit.core.kernel.telemetry import LOOP_LAG
from clusterkit.node.admin.arguments import MAX_NAMES
from clusterkit.node.admin.client import CLIENT_PREFIX
from clusterkit.node.admin.status.problems import LOST_MEMBERS, Problem, Thresholds, positional
from clusterkit.node.admin.views import AdminNode, is_child
from clusterkit.runtime import now, wall_time
from clusterkit.services.keyed.state.storage import shown_key
from clusterkit.services.registry.services import pools_of

MAX_KINDS = 64
"""How many distinct crashes, dead letters and blocked loops are remembered, each with a count."""
_ABANDONED = "correct the error, and set the alarm again if it is still needed: it has used up its alarm_attempts"
_NO_ACTORS = "start the pool's actors, or restart those that are stuck; `clusterkit services` lists the offers"
_RUN = re.compile(r"""(?<=['"]\])#\d+""")  # the activation number of an actor by key, as in Cart['ada']#7
_DETAILS = re.compile(r"""\w*\d[\w.]*|'[^']*'|"[^"]*\"""")


class Row(ABC):
    """One row of the report. It is created when the node starts, and collects its problems in bounded memory."""

    name: str
    """The first column, in one or two words."""

    fine = ""
    """The text to print if no member has a problem. If this text is empty, a row without problems is left out."""

    def __init__(self, node: AdminNode) -> None:
        self._node = node

    @abstractmethod
    def problems(self, since: float, thresholds: Thresholds, /) -> Iterable[Problem]:
        """List the current problems and any that occurred after ``since``, latest first."""


def _without_run(text: str) -> str:
    """Remove the activation numbers from the names of actors by key, because they change with every start."""
    return _RUN.sub("", text)


def _pattern_of(reason: str) -> str:
    """Replace the numbers and quoted values in a reason, so that repetitions compare equal.

    >>> _pattern_of("order 'a7' failed 3 times: again in 1.5 s")
    'order * failed * times: again in * s'
    """
    return _DETAILS.sub("*", reason[:512])


class LostMembers(Row):
    """Members that were down until they were removed automatically, and have not returned.

    A node reports a member only if its own link to that member ended without a goodbye. Gossip does not say why a
    member is down, so a node that started later cannot tell a crash from a normal stop. An operator's ``remove`` of a
    lost member ends the report.
    """

    name = LOST_MEMBERS

    def __init__(self, node: AdminNode) -> None:
        super().__init__(node)
        self._closed, self._removed = RecentCounts[str](MAX_NAMES), RecentCounts[str](MAX_NAMES)
        node.kernel.events.on(LinkDown, self._link_closed)
        node.ring.on(MemberRemoved, lambda event: self._removed.add(event.member.name, now()))

    def _link_closed(self, event: LinkDown) -> None:
        if self._node.ring.get(event.peer.name) is not None:  # clients would displace the members
            self._closed.add(event.peer.name, now(), text=event.why)

    def problems(self, since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List the recent losses. ``what`` is only the member's name, by which the reports are merged."""
        broken = {seen.kind for seen in self._closed if seen.text != "stopped"}
        for seen in self._removed:
            if seen.at >= since and seen.kind in broken and self._node.ring.may_return(seen.kind):
                yield Problem(seen.kind, "it stayed down, and was removed automatically", at=seen.at, harmless=True)


class _Crash(NamedTuple):
    name: str | None
    kind: str
    fault: str
    restarted: bool


class Crashes(Row):
    """Actors that crashed, and alarms that keep failing.

    A crashed actor with a name remains a problem until another actor runs under that name. An unnamed actor is a
    problem while the crash is recent. An actor by key starts only when a message arrives, so it is a problem while the
    crash is recent and it has handled no message since. A restarted actor is harmless.
    """

    name = "actors"
    fine = "none crashed"

    def __init__(self, node: AdminNode) -> None:
        super().__init__(node)
        self._seen = RecentCounts[_Crash](MAX_KINDS)
        # Actors that crashed and were not restarted. Keys are kept apart so that they cannot displace named actors.
        self._missing: dict[str, Counted[_Crash]] = {}
        self._failed_keys: dict[str, Counted[_Crash]] = {}
        node.kernel.events.on(ActorStopped, self._stopped)

    def _stopped(self, event: ActorStopped) -> None:
        name = event.name and _without_run(event.name)
        missing = self._missing if name == event.name else self._failed_keys
        if event.crashed:
            crash = _Crash(name, event.kind, _pattern_of(event.fault), event.restarted)
            self._seen.add(crash, now(), text=event.fault)
        if name is None:
            return
        if event.crashed and not event.restarted:
            missing[name] = next(iter(self._seen))
            if len(missing) > MAX_KINDS:
                del missing[next(iter(missing))]
        elif event.error is None:  # it was started again, and stopped normally
            missing.pop(name, None)

    def problems(self, since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List failing alarms, crashed actors that are still missing, and recent crashes."""
        yield from failing_alarms(self._node)
        if self._failed_keys:
            for actor in self._node.inspect():
                if actor.name is not None and actor.handled:
                    self._failed_keys.pop(_without_run(actor.name), None)
        crashes = {counted.kind: counted for counted in (*self._missing.values(), *self._seen)}
        for crash, seen in sorted(crashes.items(), key=lambda item: -item[1].at):
            is_missing = crash.name in self._missing and self._node.whereis(crash.name) is None
            if seen.at >= since or (is_missing and not crash.restarted):
                has_recovered = crash.name is not None and not is_missing and crash.name not in self._failed_keys
                has_recovered = has_recovered or crash.restarted
                state = "crashed and was restarted" if has_recovered else "crashed"
                yield Problem(f"{_who(crash.name, crash.kind)} {state}", seen.text, seen.count, seen.at, has_recovered)


def _who(name: str | None, kind: str) -> str:
    return f"{name} ({kind})" if name is not None else f"a {kind} without a name"


class FailingCalls(Row):
    """Calls from this node that failed for another reason than the program's own exception.

    They are warnings, because a program may expect a timeout. A lasting cause makes another row fail.
    """

    name = "calls"

    def problems(self, since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List recent failures by actor and error."""
        for seen in self._node.kernel.telemetry.call_failures.recent:
            if seen.at >= since:
                actor, error = seen.kind
                yield Problem(f"a call to {actor} failed with {error}", seen.text, seen.count, seen.at, harmless=True)


class PoolShortages(Row):
    """Pools whose calls fail for lack of actors. `FailingCalls` keeps the failures after that has ended."""

    name = "pools"

    def problems(self, _since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List each such resource, with its latest error."""
        for resource, shortage in pools_of(self._node.services).shortages().items():
            yield Problem(f"the pool {resource!r} lacks actors", shortage.text, at=shortage.at, remedy=_NO_ACTORS)


class DeadLetters(Row):
    """Undeliverable messages of the program."""

    name = "dead letters"
    fine = "none"

    def __init__(self, node: AdminNode) -> None:
        super().__init__(node)
        self._seen = RecentCounts[tuple[str, str, str]](MAX_KINDS)
        node.kernel.events.on(DeadLetter, self._died)

    def _died(self, letter: DeadLetter) -> None:
        is_for_interrupted_command = letter.target == "reply" and letter.node.name.startswith(CLIENT_PREFIX)
        is_retried_alarm = letter.reason.endswith(STILL_TRIED)  # `failing_alarms` lists it for as long as it fails
        if not (is_for_interrupted_command or is_retried_alarm or is_internal(letter.target)):
            reason = _without_run(letter.reason)
            self._seen.add((_without_run(letter.target), letter.node.name, _pattern_of(reason)), now(), text=reason)

    def problems(self, since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List recent dead letters by target and reason, ignoring numbers and quoted values in the reason.

        A lost reply is only a warning, like a failed call: the caller has died, or has already been given an error.
        """
        for seen in self._seen:
            target, node, _ = seen.kind
            if seen.at >= since:
                where = f" on {node}" if node != self._node.kernel.id.name else ""
                remedy = _ABANDONED if seen.text.startswith("the alarm ") else ""
                what, is_reply = f"message to {target}{where}", target == "reply"
                yield Problem(what, seen.text, seen.count, seen.at, harmless=is_reply, remedy=remedy)


class BlockedLoops(Row):
    """Blocked event loops, as the watchdog reports them."""

    name = "event loop"
    fine = "never blocked"

    def __init__(self, node: AdminNode) -> None:
        super().__init__(node)
        self._seen = RecentCounts[tuple[str, str]](MAX_KINDS)
        node.kernel.telemetry.attach(LOOP_LAG, self._lagged)

    def _lagged(self, _: str, took: Mapping[str, float], meta: Mapping[str, Any]) -> None:
        task = "a callback" if meta["task"] is None else f"task {meta['task']}"
        who = f"{meta['handler']} of {meta['server']}" if meta["server"] is not None else task
        self._seen.add((who, str(meta["cause"])), now(), took["seconds"])

    def problems(self, since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List recent stalls by the handler or task that blocked the loop. In a child they only warn."""
        if self._node.kernel.config.watchdog is None:
            yield Problem("not watched", "Config(watchdog=None)", harmless=True)
        for seen in self._seen:
            who, cause = seen.kind
            if seen.at >= since:
                what = "the process" if cause == "stopped" else who
                verb = "was paused" if cause == "stopped" else "blocked the loop"
                why = f"{verb} for up to {seen.size:.1f} s"
                yield Problem(what, why, seen.count, seen.at, harmless=is_child(self._node))  # (rule 7 for children)


def failing_alarms(node: AdminNode) -> Iterator[Problem]:
    """List the alarms of a node's keys that have been reported as failing and have not succeeded since."""
    for name, (key, tag, alarm) in node.actors.failing_alarms():
        what = f"the alarm {tag[:64]!r} of {shown_key(name, key)} keeps failing"
        why = f"{alarm.failures} attempts so far, the next in {span(max(0.0, alarm.at - wall_time()))}; see the log"
        yield Problem(what, why, command=("actors", *positional(name)))
