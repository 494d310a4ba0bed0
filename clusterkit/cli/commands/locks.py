"""``clusterkit locks``: who holds the locks of the ring, and who waits for them."""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from clusterkit.cli.ask.failure import ExitCode, Failure
from clusterkit.cli.ask.session import answer
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.ask.tables import counted, span, table

if TYPE_CHECKING:
    from clusterkit.cli.ask.question import NodeSession


@click.command()
@click.option(
    "--free", metavar="NAME", help="Take this lock away from its holders first, or forget that a job is done."
)
@click.option("--admit", metavar="VOTER", help="Let a voter vote again that has lost its state directory.")
@click.pass_obj
def locks(settings: Settings, free: str | None, admit: str | None) -> None:
    """List the locks of the ring: who holds each, for how long, and who waits for it.

    The program of a holder that loses its lock gets LockLost. The next one gets the lock when that program has left it, or
    when the lease is over.
    """

    async def question(session: "NodeSession") -> dict[str, Any]:
        found: dict[str, Any] = await session.call("locks", free, admit)
        if found.get("was") == "free":
            message = f"no such lock: nobody holds {free!r}, and no job of this name is done"
            raise Failure(ExitCode.REFUSED, "not-found", message, "`clusterkit locks` lists them")
        return {"at": (await session.call("ping"))["at"], **found}

    answer(settings, question, partial(show_locks, free=free))


def show_locks(data: Mapping[str, Any], free: str | None = None) -> str:
    """Format a line for each holder, and for each job that is done. ``free`` is the lock that was freed.

    >>> ada, bob = {"node": "chat-1", "since": 88.0, "token": 7}, {"node": "chat-2", "since": 99.0, "token": 8}
    >>> held = {"name": "invoice:7", "size": 1, "holders": [ada], "queue": [bob], "done": None}
    >>> done = {"name": "nightly", "size": 1, "holders": [], "queue": [], "done": 40.0}
    >>> print(show_locks({"at": 100.0, "locks": [held, done], "more": False, "freed": None, "admitted": None}))
    NAME       HOLDER  SINCE  TOKEN  QUEUE
    invoice:7  chat-1  12.0s      7  chat-2
    nightly    (done)  1m00s      -  -
    >>> empty = {"at": 100.0, "locks": [], "more": False, "admitted": None}
    >>> print(show_locks({**empty, "freed": 0, "was": "done"}, free="nightly"))
    forgot that nightly is done
    nobody holds a lock
    """
    rows = [row for lock in data["locks"] for row in _rows(lock, data["at"])]
    shown = [table(("NAME", "HOLDER", "SINCE", "TOKEN", "QUEUE"), rows)] if rows else ["nobody holds a lock"]
    if data["more"]:
        shown.append("and more")
    if data["admitted"] is not None:
        shown.insert(0, "it votes again" if data["admitted"] else "it votes already")
    if data.get("was") == "done":  # older nodes do not say it
        shown.insert(0, f"forgot that {free} is done")
    elif data["freed"] is not None:
        shown.insert(0, f"taken away from {counted(data['freed'], 'holder')}")
    return "\n".join(shown)


def _rows(lock: Mapping[str, Any], at: float) -> Iterator[tuple[object, ...]]:
    queue = ", ".join(each["node"] for each in lock["queue"]) or "-"
    for each in lock["holders"]:
        yield lock["name"], each["node"], span(max(0.0, at - each["since"])), each["token"], queue
    if lock["done"] is not None:
        yield lock["name"], "(done)", span(max(0.0, at - lock["done"])), "-", "-"
