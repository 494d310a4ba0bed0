"""The place where `clusterkit.testing.IsolatedJobs` puts its queue for the time of a test.

While `current` is set, nodes and clients open on that queue's database, their ``jobs`` lead to it, and neither
schedules nor outboxes run by themselves. Every module that acts differently in such a test reads `current`. Nodes,
clients and queues are in higher layers, so their types are not named here.
"""

from collections.abc import Callable, Iterable
from functools import partial, wraps
from typing import Any, Protocol, TypeVar

T = TypeVar("T")


class Isolation(Protocol):
    """The queue of a test, as the library sees it."""

    node: Any
    """The `Node` that stands in for the nodes of blocking code and of back ends. It runs on the background loop."""
    client: Any
    """A client of `node`, which stands in for the clients of blocking code and of back ends."""
    jobs: Any
    """The ``jobs`` of every node and client. Any event loop may use them."""

    def adopt(self, node: Any) -> None:
        """Change the settings of a `Node` that is about to open."""

    def way_in(self) -> tuple[Any, Any]:
        """Return the target and the network for a client that is about to open."""

    def learn(self, kinds: Iterable[Any]) -> None:
        """Note some `JobType` objects, because the test's queue may have to run their jobs."""

    def committed(self) -> None:
        """Move the rows that this thread has committed to an outbox of Django."""

    def run_call(self, call: Callable[[], T], refresh: Callable[[T], object] | None = None) -> T:
        """Run the blocking function ``call``, and return its result.

        An eager queue then runs the jobs that ``call`` has written, and calls ``refresh(result)``.
        """


current: Isolation | None = None


def may_write_jobs[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Mark a blocking function, so that an eager queue runs the jobs that it writes before it returns."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        if current is None:
            return function(*args, **kwargs)
        return current.run_call(partial(function, *args, **kwargs))

    return call
