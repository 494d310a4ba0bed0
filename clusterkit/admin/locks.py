"""List the locks of the ring, and free one."""

from typing import Any

from clusterkit.locks.locks import Locks
from clusterkit.wire.payload import encode


async def describe_locks(
    locks: Locks, message_limit: int, free: str | None = None, admit: str | None = None
) -> dict[str, Any]:
    """Describe the locks that are held and the jobs that are done, by name, as many as fit into half of a message.

    With ``free`` its holders lose that lock first, or the job is forgotten. ``freed`` is the number of holders, and
    ``was`` what the lock was before: "held", "done" or "free". With ``admit`` a voter that lost its file is let in first.
    """
    admitted = None if admit is None else await locks.admit(admit)
    was = None if free is None else await locks.state(free)
    freed = None if free is None else await locks.free(free)
    found, room = [], message_limit // 2
    rows = await locks.list()
    for row in rows:
        if (room := room - len(encode(row))) < 0:
            break
        found.append(row)
    return {"locks": found, "more": len(found) < len(rows), "freed": freed, "was": was, "admitted": admitted}
