"""Counts the calls of a node's program that raised. A call that succeeds never reaches this module."""

import re
from collections import Counter
from contextvars import ContextVar

from clusterkit.core.tally import Tally
from clusterkit.errors import ClusterError, RemoteError
from clusterkit.runtime import now

RAISED = "raised"
"""The kind of all errors that are not clusterkit's own, which the handler has raised."""
IS_OPERATOR = ContextVar("clusterkit.is_operator", default=False)
"""Set in the task of ``clusterkit call``, where a mistyped name is no failure of the program."""
_MAX_RECENT = 64
_NOT_COUNTED = re.compile(r"""^clusterkit\.|['"]\]#\d+$""")


class FailedCalls:
    """The errors that callers on one node have got from the program's actors."""

    def __init__(self) -> None:
        self.totals = Counter({RAISED: 0, "CallTimeout": 0, "NodeDown": 0, "NoQuorum": 0})
        """By the name of the error's class, or `RAISED`."""
        self.recent = Tally[tuple[str, str]](_MAX_RECENT)
        """By actor and error, without `RAISED`."""

    def add(self, actor: object, error: BaseException) -> None:
        """Count an error, unless it comes from one of clusterkit's own actors or from one activation of a key.

        The sender to a key may try the next activation, so it adds the final error under the name of the class.
        """
        if _NOT_COUNTED.search(name := str(actor)) or IS_OPERATOR.get():
            return
        is_own = type(error).__module__ == ClusterError.__module__ and not isinstance(error, RemoteError)
        self.totals[type(error).__name__ if is_own else RAISED] += 1
        if is_own:
            self.recent.add((name, type(error).__name__), now(), text=str(error))
