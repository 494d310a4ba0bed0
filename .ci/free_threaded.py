"""For ``.ci/run free_threaded``: use every feature from several threads at once, on a Python without the GIL."""

import os
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import clusterkit.sync
from clusterkit import GenServer, call, job

THREADS, ROUNDS = 8, 20
TOTAL = THREADS * ROUNDS
TIMEOUT = 120.0  # seconds


class Counter(GenServer):
    """An actor by key, whose count is saved."""

    count: int = 0

    @call
    async def add(self) -> int:
        """Return the next number."""
        self.count += 1
        return self.count


@job
def double(number: int) -> int:
    """Run in a thread of the worker."""
    return 2 * number


def use_everything(cluster: clusterkit.sync.Node | clusterkit.sync.Client, thread: int) -> list[int]:
    """Use each feature once per round, and return the numbers that the actor gave to this thread."""
    store, numbers = cluster.store("counts"), []
    for number in range(thread * ROUNDS, (thread + 1) * ROUNDS):
        store.increment("incremented")
        with cluster.lock("counts"):
            store.put("locked", store.get("locked", 0) + 1)
        numbers.append(cluster.actors(Counter)["shared"].add())
        cluster.topic("numbers").publish(number)
        assert cluster.jobs.enqueue(double, number).result(timeout=TIMEOUT) == 2 * number
    return numbers


def check_cluster(group: str, database: str) -> None:
    """Let half of the threads use a member and half a client, and check that nothing is lost or done twice."""
    node = clusterkit.sync.Node(group, database=database)
    node.jobs.work(double)
    with (
        node,
        node.topic("numbers").subscribe() as messages,
        clusterkit.sync.connect(group) as client,
        ThreadPoolExecutor(THREADS) as pool,
    ):
        node.actors(Counter)["first"].add()  # makes the member a host of the class
        work = [partial(use_everything, client if thread % 2 else node, thread) for thread in range(THREADS)]
        numbers = [number for future in list(map(pool.submit, work)) for number in future.result(TIMEOUT)]
        assert sorted(numbers) == list(range(1, TOTAL + 1))
        assert [node.store("counts").get(key) for key in ("incremented", "locked")] == [TOTAL, TOTAL]
        assert sorted(messages.get(timeout=TIMEOUT).value for _ in range(TOTAL)) == list(range(TOTAL))


def check_gil_is_off() -> None:
    """Exit unless the GIL is off. Python turns it on when it imports an extension that needs it."""
    if "PYTHON_GIL" in os.environ:
        sys.exit("PYTHON_GIL would hide an extension that needs the GIL: unset it")
    if getattr(sys, "_is_gil_enabled", lambda: True)():
        sys.exit(f"the GIL is on in Python {sys.version}")


if __name__ == "__main__":
    check_gil_is_off()
    with tempfile.TemporaryDirectory() as folder:
        os.environ["CLUSTERKIT_LOCAL_DIR"] = folder
        check_cluster("replicated", "memory")
        check_cluster("sqlite", f"sqlite:///{folder}/test.db")
    check_gil_is_off()
    print(f"{THREADS} threads got the right results on Python {sys.version}")
