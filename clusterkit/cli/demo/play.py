"""The steps of the demo. Each one says what it is about to do, does it, and checks the outcome.

A fact is printed only after it has been checked against the replies of other processes, their exit codes or the files
that they wrote. The demo keeps its own record of what each cart must contain. A failed check raises `Broken`.
"""

import asyncio
import signal
from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any

from clusterkit.cli.ask.tables import counted
from clusterkit.cli.demo.app import CartReply
from clusterkit.cli.demo.cluster import REPLICAS, DemoCluster, together
from clusterkit.cli.demo.process import Broken, NodeProcess
from clusterkit.cli.demo.show import Show
from clusterkit.node.admin.replies.actors import CallReport
from clusterkit.runtime import now

_CARTS = 200
_FEATURED = ("Ada", "Bob", "Cleo", "Dev", "Eva", "Finn", "Gus")  # one for each round, in turn
_CUSTOMERS = [*_FEATURED, *(f"customer-{number}" for number in range(len(_FEATURED), _CARTS))]


class Play:
    """Runs the steps on a cluster, and reports them to ``show``."""

    def __init__(self, cluster: DemoCluster, show: Show) -> None:
        self.rounds = 0
        """The number of completed rounds."""

        self._cluster = cluster
        self._show = show
        self._all = "both" if len(cluster.nodes) == 2 else f"all {len(cluster.nodes)}"
        self._items = {customer: Counter[str]() for customer in _CUSTOMERS}  # what the carts must contain
        self._owners: dict[str, str] = {}  # the node on which each cart last ran

    async def once(self) -> None:
        """Start the cluster, run one round, and shut the cluster down."""
        start = now()
        await self._start()
        await self._round(pause=0.0)
        await self._shut_down()
        self._show.say(f"\nAll {self._show.facts} checks passed in {now() - start:.1f} s.", "bold green")

    async def repeat(self, pause: float) -> None:
        """Start the cluster, and run rounds until cancelled."""
        await self._start()
        while True:
            await self._round(pause)
            self._show.say(f"\nRound {self.rounds} passed. Starting the next one; press Ctrl-C to stop.", "bold green")
            self._show.begin_round()

    async def _round(self, pause: float) -> None:
        for step in (self._fill_carts, self._announce, self._run_job, self._kill_owner, self._rejoin, self._kill_all):
            await asyncio.sleep(pause)
            await step()
        self.rounds += 1

    # -- the steps

    async def _start(self) -> None:
        show, nodes = self._show, self._cluster.nodes
        count, seed = len(nodes), nodes[0]
        show.say(f"clusterkit demo: a shop on {count} processes, with no broker or database server.", "bold")
        show.say("Each marked line is checked against the running processes, and timed.", "dim")
        show.step(f"Start {count} nodes", f"Each is a separate process. To join, it needs only {seed.name}'s address.")
        await self._cluster.start(self._report_started)
        show.fact(f"{self._all} nodes have found each other")
        milliseconds = [await self._time_call(caller, node) for caller in nodes for node in nodes if node is not caller]
        show.fact(f"every node can call every other, in a median of {median(milliseconds):.1f} ms")

    async def _time_call(self, caller: NodeProcess, node: NodeProcess) -> float:
        reply = await self._cluster.try_call(node, "pid", via=caller)
        if reply.get("value") != node.pid:
            raise Broken(f"{caller.name} called {node.name} (process {node.pid}), and got {reply}")
        return float(reply["seconds"]) * 1000

    def _report_started(self, node: NodeProcess) -> None:
        self._show.fact(f"{node.name} is running on {node.address} as process {node.pid}")

    async def _fill_carts(self) -> None:
        cluster, show, node = self._cluster, self._show, self._cluster.nodes[0]
        show.step(
            f"Shard {_CARTS} shopping carts over the nodes",
            "Each cart is an actor. The hash of its key decides which node runs it.",
        )
        owners = await self._agree_on_owners()
        show.fact(f"{self._all} nodes agree on the owner of every cart")
        await self._add(node, _CUSTOMERS, "pear")
        if strays := [customer for customer in _CUSTOMERS if self._owners[customer] != owners[customer]]:
            raise Broken(f"the cart of {strays[0]} ran on {self._owners[strays[0]]}, not on {owners[strays[0]]}")
        show.fact(f"{node.name} added a pear to every cart, and each call ran on the owner")
        shares = Counter(self._owners.values())
        show.bars({node.name: shares[node.name] for node in cluster.nodes}, "cart")
        if cluster.is_replicated:
            await cluster.until(self._under_replicated)
            show.fact(f"every cart is stored on {REPLICAS} nodes")
        else:
            show.detail(f"replication needs {REPLICAS} nodes, so these two share a SQLite file")

    async def _announce(self) -> None:
        cluster, sender = self._cluster, self._cluster.nodes[-1]
        text = f"Pears are {10 + self.rounds}% off"
        self._show.step("Publish a message to a topic", f'Every node has a subscriber. {sender.name} sends "{text}".')
        await cluster.call(sender, "announce", text)

        async def not_delivered() -> str:
            counts = {name: seen.count(text) for name, seen in (await cluster.call_all("announcements")).items()}
            return "; ".join(f"{name} received the message {n} times" for name, n in counts.items() if n != 1)

        await cluster.until(not_delivered)
        self._show.fact(f"{self._all} nodes received it")

    async def _run_job(self) -> None:
        self._show.step("Run a job once", "All nodes try to send the daily report at the same moment.")
        claimed, runs = await self._attempt_job()
        if len(runs) != 1 or claimed != runs:
            raise Broken(f"the job should run once, but it ran on {runs} and was claimed by {claimed}")
        self._show.fact(f"the job ran exactly once, on {runs[0]}")

    async def _kill_owner(self) -> None:
        cluster, show, customer = self._cluster, self._show, _FEATURED[self.rounds % len(_FEATURED)]
        before = dict(self._owners)
        victim = cluster.node(before[customer])
        others = [node for node in cluster.nodes if node is not victim]
        caller = others[0]
        await self._add(caller, [customer], "apple")
        show.step(
            f"Kill the node that owns {customer}'s cart",
            f"The cart holds {_describe(self._items[customer])}, on {victim.name}: kill -9 {victim.pid}",
        )
        adding = cluster.call(caller, "add_once", customer, "fig", victim.pid, cluster.timeout)
        work = [cluster.try_call(victim, "hold", via=caller), adding, self._kill_during_calls(victim)]
        replies: Any = await together(work)
        _check_node_down(replies[0], executed="maybe")
        show.fact(f'a call in progress on {victim.name} raises NodeDown, executed="maybe"')
        self._items[customer]["fig"] += 1
        self._compare([customer], [replies[1]])
        show.fact("an interrupted idempotent call repeats, and adds its fig once")

        async def not_noticed() -> str:
            views = {node.name: cluster.watch.views.get(node.name, {}) for node in others}
            late = [
                name for name, view in views.items() if victim.name not in view or view[victim.name].state != "down"
            ]
            return f"{victim.name} is not marked as down by {', '.join(late)}" if late else ""

        await cluster.until(not_noticed)
        show.fact(f"every other node has marked {victim.name} as down")
        _check_node_down(await cluster.try_call(victim, "pid", via=caller), executed="no")
        show.fact(f'a new call to {victim.name} raises NodeDown, executed="no"')
        await self._check_carts(caller, [customer])
        show.fact(f"{customer}'s cart now runs on {self._owners[customer]}, with {_describe(self._items[customer])}")
        await self._add(caller, [customer], "plum")
        show.fact(f"{customer} keeps shopping: {_describe(self._items[customer])}")
        await self._check_carts(caller, _CUSTOMERS)
        moved = [key for key in _CUSTOMERS if self._owners[key] != before[key]]
        if moved != [key for key in _CUSTOMERS if before[key] == victim.name]:
            raise Broken(f"only the carts of {victim.name} should move, but these did: {', '.join(moved)}")
        show.fact(f"all {_CARTS} carts are intact, and only {victim.name}'s {len(moved)} have moved")

    async def _kill_during_calls(self, victim: NodeProcess) -> None:
        async def not_holding() -> str:
            return "" if await self._cluster.call(victim, "held") == 2 else f"{victim.name} did not receive both calls"

        await self._cluster.until(not_holding)
        self._show.restart_clock()
        await self._cluster.stop([victim], signal.SIGKILL)

    async def _rejoin(self) -> None:
        cluster = self._cluster
        node = next(node for node in cluster.nodes if not node.running)
        self._show.step(f"Start {node.name} again")
        await cluster.start(self._report_started)
        await self._agree_on_owners()
        await self._check_carts(node, _CUSTOMERS)
        if not (count := Counter(self._owners.values())[node.name]):
            raise Broken(f"{node.name} has rejoined, but runs no carts")
        self._show.fact(f"it has rejoined the cluster, and runs {counted(count, 'cart')} again")

    async def _kill_all(self) -> None:
        cluster, show, count = self._cluster, self._show, len(self._cluster.nodes)
        customer = _FEATURED[self.rounds % len(_FEATURED)]
        show.step(f"Kill {self._all} nodes, then restart them", "After kill -9, only the files on disk are left.")
        await cluster.stop(cluster.nodes, signal.SIGKILL)
        await cluster.start()
        show.fact(f"{count} new processes have found each other")
        await self._check_carts(cluster.nodes[-1], _CUSTOMERS)
        show.fact(f"all {_CARTS} carts are intact")
        show.detail(f"{customer}'s has {_describe(self._items[customer])}")
        claimed, runs = await self._attempt_job()
        if claimed or len(runs) != 1:
            raise Broken(f"the job should not run again after the restart, but it has now run on {runs}")
        show.fact("every node tried the daily report again, and it did not run twice")

    async def _shut_down(self) -> None:
        cluster, (*others, leaver) = self._cluster, self._cluster.nodes
        self._show.step("Shut down", "On SIGTERM, a node finishes its work. These are set to leave too.")
        await together([cluster.stop([leaver], signal.SIGTERM), cluster.until_members(others)])
        self._show.fact(f"{leaver.name} has left, and is no longer listed as a member")
        await cluster.stop(others, signal.SIGTERM)
        self._show.fact(f"{self._all} processes exited with code 0")

    # -- checks that several steps share

    async def _agree_on_owners(self) -> dict[str, str]:
        """Wait until all running nodes name the same owner for every cart, and return those owners."""
        answers: list[list[str]] = []

        async def disagreement() -> str:
            answers[:] = (await self._cluster.call_all("owners", _CUSTOMERS)).values()
            return "the nodes disagree on the owners of the carts" if answers.count(answers[0]) < len(answers) else ""

        await self._cluster.until(disagreement)
        return dict(zip(_CUSTOMERS, answers[0], strict=True))

    async def _add(self, via: NodeProcess, customers: Sequence[str], item: str) -> None:
        for customer in customers:
            self._items[customer][item] += 1
        self._compare(customers, await self._cluster.call(via, "add", customers, item, self._cluster.timeout))

    async def _check_carts(self, via: NodeProcess, customers: Sequence[str]) -> None:
        self._compare(customers, await self._cluster.call(via, "show", customers, self._cluster.timeout))

    def _compare(self, customers: Sequence[str], carts: Sequence[CartReply]) -> None:
        """Check that each cart has the expected items and replied from a running node, and record that node."""
        processes = {(node.name, node.pid) for node in self._cluster.running}
        for customer, cart in zip(customers, carts, strict=True):
            if cart["items"] != (expected := dict(self._items[customer])):
                raise Broken(f"the cart of {customer} should hold {expected}, but holds {cart['items']}")
            if (cart["node"], cart["pid"]) not in processes:
                raise Broken(f"the cart of {customer} replied from process {cart['pid']}, which is not a running node")
            self._owners[customer] = cart["node"]

    async def _under_replicated(self) -> str:
        status = await self._cluster.request(self._cluster.nodes[0], "store", "status")
        is_complete = status["keys"] >= _CARTS and status["can_stop"] and not status["under_replicated"]
        return "" if is_complete else f"the carts are not fully replicated: {status}"

    async def _attempt_job(self) -> tuple[list[str], list[str]]:
        """Have all nodes attempt this round's job, and return two lists.

        The first list names the nodes that say they ran the job. The second has the runs that the job wrote to its
        file.
        """
        name = f"daily-report-{self.rounds + 1}"
        file = self._cluster.folder / f"{name}.txt"
        file.touch()
        replies = await self._cluster.call_all("run_job", name, str(file))
        return [node for node, ran in replies.items() if ran], file.read_text().split()


def _check_node_down(reply: CallReport, *, executed: str) -> None:
    if (reply.get("error"), reply.get("executed")) != ("NodeDown", executed):
        raise Broken(f"a call to a dead node should raise NodeDown with executed={executed!r}, but returned {reply}")


def _describe(items: Mapping[str, int]) -> str:
    """Describe the contents of a cart.

    >>> _describe({"pear": 2, "apple": 1, "plum": 1})
    '2 pears, 1 apple and 1 plum'
    """
    *first, last = (counted(count, item) for item, count in items.items())
    return f"{', '.join(first)} and {last}" if first else last
