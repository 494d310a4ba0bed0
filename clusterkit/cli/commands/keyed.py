"""``clusterkit actors Cart``: the actors by key of one class, on all members."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from clusterkit.cli.ask.failure import ExitCode, Failure
from clusterkit.cli.ask.tables import span, table

if TYPE_CHECKING:
    from clusterkit.cli.ask.request import NodeSession

_HOT_RATE = 10.0  # messages per second
_HOT_FACTOR = 10.0  # times the average of the other keys
_SLOW = 1.0  # seconds in one handler

Report = Mapping[str, Any]


async def ask_class(name: str, limit: int, session: "NodeSession") -> list[Report]:
    """Return the report of each member that hosts a class. Raises `Failure` if no member does."""
    found = await session.call("actors_by_key", name, limit)
    if not found["members"]:
        known = ", ".join(found["classes"])
        hint = f"the members host {known}" if known else "no member has called node.actors"
        raise Failure(ExitCode.REFUSED, "not-found", f"no member hosts actors of class {name!r}", hint)
    return list(found["members"])


def show_class(members: Sequence[Report]) -> str:
    """Format each member's busiest keys, the keys that were given up after crashing, and the totals.

    >>> ada = {"key": "ada", "rate": 250.0, "handled": 9000, "waiting": 3, "bytes": 40, "alarms": 1}
    >>> one = {"member": "a", "actors": 20, "rate": 260.0, "bytes": 800, "keys": [ada], "given_up": []}
    >>> print(show_class([one, {"member": "b", "error": "NodeDown"}]))
    MEMBER  KEY  MESSAGES  PER SECOND  WAITING  BYTES  ALARMS  NOTE
    a       ada      9000       250.0        3     40       1  hot
    <BLANKLINE>
    MEMBER  ACTORS  PER SECOND  BYTES  NOTE
    a           20       260.0    800  19 not shown
    b            -           -      -  no answer: NodeDown
    """
    reports = [report for report in members if "error" not in report]
    actors, rate = sum(report["actors"] for report in reports), sum(report["rate"] for report in reports)
    rows: list[tuple[object, ...]] = []
    for report in reports:
        rows += [(report["member"], *_key_row(key, actors, rate)) for key in report["keys"]]
        rows += [(report["member"], key["key"], *"-----", _given_up(key)) for key in report["given_up"]]
    keys = table(("MEMBER", "KEY", "MESSAGES", "PER SECOND", "WAITING", "BYTES", "ALARMS", "NOTE"), rows)
    sums = table(("MEMBER", "ACTORS", "PER SECOND", "BYTES", "NOTE"), [_member_row(report) for report in members])
    return f"{keys}\n\n{sums}" if rows else sums


def _key_row(key: Report, actors: int, total_rate: float) -> tuple[object, ...]:
    others = (total_rate - key["rate"]) / max(1, actors - 1)
    notes = ["hot"] if key["rate"] >= max(_HOT_RATE, _HOT_FACTOR * others) else []
    if (key.get("busy_for") or 0.0) >= _SLOW:  # members of earlier releases do not report it
        notes.append(f"stuck in {key['handler']} for {span(key['busy_for'])}")
    note = ", ".join(notes)
    return key["key"], key["handled"], f"{key['rate']:.1f}", key["waiting"], key["bytes"], key["alarms"], note


def _given_up(key: Report) -> str:
    return f"given up for {span(key['seconds'])} after {key['crashes']} crashes: {key['reason']}"


def _member_row(report: Report) -> tuple[object, ...]:
    if "error" in report:
        return report["member"], *"---", f"no answer: {report['error']}"
    hidden = report["actors"] - len(report["keys"])
    note = f"{hidden} not shown" if hidden else ""
    return report["member"], report["actors"], f"{report['rate']:.1f}", report["bytes"], note
