"""The rows of ``clusterkit status`` about actors, messages and the event loop. Each has bounded memory."""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from clusterkit.actors.host import Host
from clusterkit.command.client import CLIENT_PREFIX
from clusterkit.command.status import Problem
from clusterkit.core.tally import Tally
from clusterkit.kernel.events import ActorStopped, DeadLetter
from clusterkit.kernel.telemetry import LOOP_LAG
from clusterkit.runtime import now

MOST_KINDS = 64
"""The maximum of remembered kinds of crashes, of dead letters and of blocked loops, each with a count."""


class _Crash(NamedTuple):
    name: str | None
    kind: str
    fault: str
    restarted: bool


class Crashes:
    """Actors that crashed.

    A named actor is a problem until an actor of the same name runs, an unnamed one while the crash is recent. A
    restarted actor is harmless.
    """

    name = "actors"
    fine = "none crashed"

    def __init__(self, node: Host) -> None:
        self._node = node
        self._seen = Tally[_Crash](MOST_KINDS)
        self._missing: dict[
            str, None
        ] = {}  # names of actors that crashed and were not restarted, unless they have stopped normally since
        node.kernel.events.on(ActorStopped, self._stopped)

    def _stopped(self, event: ActorStopped) -> None:
        if event.crashed:
            self._seen.add(_Crash(event.name, event.kind, event.fault, event.restarted), now())
        if event.name is None:
            return
        if event.crashed and not event.restarted:
            self._missing[event.name] = None
            if len(self._missing) > MOST_KINDS:
                del self._missing[next(iter(self._missing))]
        elif event.error is None:  # it was started again, and stopped normally
            self._missing.pop(event.name, None)

    def problems(self, since: float) -> Iterator[Problem]:
        """List the crashed actors that do not run, and the recent crashes."""
        for each in self._seen:
            crash = each.kind
            is_missing = crash.name in self._missing and self._node.whereis(crash.name) is None
            if each.at >= since or (is_missing and not crash.restarted):
                what = f"{crash.name} ({crash.kind})" if crash.name is not None else f"a {crash.kind} without a name"
                is_mended = crash.restarted or (crash.name is not None and not is_missing)
                state = "crashed and was restarted" if is_mended else "crashed"
                yield Problem(f"{what} {state}", crash.fault, each.count, each.at, harmless=is_mended)


class DeadLetters:
    """Undeliverable messages."""

    name = "dead letters"
    fine = "none"

    def __init__(self, node: Host) -> None:
        self._seen = Tally[tuple[str, str, str]](MOST_KINDS)
        self._here = node.kernel.id.name
        node.kernel.events.on(DeadLetter, self._died)

    def _died(self, letter: DeadLetter) -> None:
        if letter.target != "reply" or not letter.node.name.startswith(
            CLIENT_PREFIX
        ):  # the reply to a command that was interrupted
            self._seen.add((letter.target, letter.node.name, letter.reason), now())

    def problems(self, since: float) -> Iterator[Problem]:
        """List the recent ones, by target and reason."""
        for each in self._seen:
            target, node, reason = each.kind
            if each.at >= since:
                where = f" on {node}" if node != self._here else ""
                yield Problem(f"message to {target}{where}", reason, each.count, each.at)


class BlockedLoops:
    """Blocked event loops, as the watchdog reports them."""

    name = "event loop"
    fine = "never blocked"

    def __init__(self, node: Host) -> None:
        self._is_watched = node.kernel.config.watchdog is not None
        self._seen = Tally[tuple[str, str]](MOST_KINDS)
        node.kernel.telemetry.attach(LOOP_LAG, self._lagged)

    def _lagged(self, _: str, took: Mapping[str, float], meta: Mapping[str, Any]) -> None:
        task = "a callback" if meta["task"] is None else f"task {meta['task']}"
        who = f"{meta['handler']} of {meta['server']}" if meta["server"] is not None else task
        self._seen.add((who, str(meta["cause"])), now(), took["seconds"])

    def problems(self, since: float) -> Iterator[Problem]:
        """List the recent ones, by the handler or task that blocked the loop."""
        if not self._is_watched:
            yield Problem("not watched", "Config(watchdog=None)", harmless=True)
        for each in self._seen:
            who, cause = each.kind
            if each.at >= since:
                what = "the process" if cause == "stopped" else who
                verb = "stood still" if cause == "stopped" else "blocked the loop"
                yield Problem(what, f"{verb} for up to {each.size:.1f} s", each.count, each.at)
