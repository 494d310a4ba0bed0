"""Counts the calls of a node's program that raised. A call that succeeds never reaches this module."""

import re
from collections import Counter
from contextvars import ContextVar

from clusterkit.base.tally import RecentCounts
from clusterkit.errors import ClusterError, RemoteError
from clusterkit.runtime import now

RAISED = "raised"
"""The key under which the exceptions of handlers are counted, as opposed to clusterkit's own errors."""
IS_OPERATOR = ContextVar("clusterkit.is_operator", default=False)
"""Set in the task of ``clusterkit call``, where a mistyped name is no failure of the program."""
_MAX_RECENT = 64
_NOT_COUNTED = re.compile(r"""^clusterkit\.|['"]\]#\d+$""")


class FailedCalls:
    """The errors that callers on one node have got from the program's actors."""

    def __init__(self) -> None:
        self.totals = Counter({RAISED: 0, "CallTimeout": 0, "NodeDown": 0, "NoQuorum": 0})
        """The number of failures by the name of the error's class, or under `RAISED`."""
        self.recent = RecentCounts[tuple[str, str]](_MAX_RECENT)
        """The recent failures by actor and error class. Those that count as `RAISED` are left out."""

    def add(self, actor: object, error: BaseException) -> None:
        """Count an error, unless it comes from one of clusterkit's own actors or from one activation of a key.

        A call by key may be retried on the key's next activation. Its sender therefore adds only the final error, under
        the name of the actor's class.
        """
        if _NOT_COUNTED.search(name := str(actor)) or IS_OPERATOR.get():
            return
        is_own = type(error).__module__ == ClusterError.__module__ and not isinstance(error, RemoteError)
        self.totals[type(error).__name__ if is_own else RAISED] += 1
        if is_own:
            self.recent.add((name, type(error).__name__), now(), text=str(error))
