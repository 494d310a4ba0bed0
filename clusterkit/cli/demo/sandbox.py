"""``clusterkit demo --dashboard``: keep the demo's cluster running, and restart each process that the user kills."""

import asyncio

from clusterkit.cli.demo.cluster import DemoCluster, together
from clusterkit.cli.demo.process import NodeProcess
from clusterkit.cli.run.dashboard import serving
from clusterkit.cli.run.node import say
from clusterkit.dashboard.cluster import StatusSettings
from clusterkit.node.admin.reconnecting import Candidate
from clusterkit.runtime import now

LOAD_APP = "clusterkit.cli.demo.load:main"
_DOWNTIME = 10.0  # seconds for which a killed process stays down
_PERIOD = 10.0  # seconds for which the messages lost in a crash keep the verdict red


async def run_sandbox(cluster: DemoCluster, cookie: str) -> None:
    """Start the cluster and its dashboard, and keep both running until cancelled. Raises `Broken`."""

    async def find() -> list[Candidate]:
        return [{"host": node.host, "port": node.port, "cookie": cookie} for node in cluster.running]

    say(f"clusterkit demo: a shop on {len(cluster.nodes)} processes, under light load.")
    say("")
    await cluster.start()
    await cluster.watch.aclose()  # from now on only the dashboard asks the nodes
    for node in cluster.nodes:
        say(f"  {node.name:<9} process {node.pid} on {node.address}")
    async with serving(find, "127.0.0.1", 0, StatusSettings(period=_PERIOD), allow_changes=True) as url:
        for line in (
            "",
            f"Open {url}",
            "",
            f"Then kill a process in another terminal, and watch the others take over: kill -9 {cluster.nodes[-1].pid}",
            f"It is started again after {_DOWNTIME:.0f} s. Ctrl-C stops the demo and deletes its files.",
        ):
            say(line)
        await together(_keep_running(cluster, node) for node in cluster.nodes)


async def _keep_running(cluster: DemoCluster, node: NodeProcess) -> None:
    while True:
        await node.wait(None)
        say(f"{node.name} has stopped")
        await asyncio.sleep(_DOWNTIME)
        seed = next((other.address for other in cluster.running), None)
        await node.start(seed, now() + cluster.start_timeout)
        say(f"{node.name} is running again as process {node.pid}")
