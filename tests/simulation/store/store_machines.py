"""Simulated machines with real state directories, whose processes can be started with the wrong settings.

Each process serves a client from the moment at which it begins to join, as a web server would.
"""

import asyncio
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from clusterkit import ClusterError, Config, JoinTimeout, Node, StoreDataLoss
from clusterkit.core.disk.state_file import StateFile
from clusterkit.runtime import rng
from clusterkit.services.store.exclusive_file import Database
from clusterkit.testing import Conditions, SimCluster
from clusterkit.testing.machine import Machine, here
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.store.store_ledger import KEYS, Ledger

RING = "shop"
_PACE = 2.0  # the longest pause of a client, in seconds


@dataclass
class Settings:
    """What the process on a machine is started with. ``discovery`` may be replaced while it runs."""

    name: str
    discovery: Callable[[], object]
    ring: str = RING
    cookie: str = COOKIE
    has_client: bool = True
    leave_on_close: bool = True


class Machines(SimCluster):
    """Nodes are addressed by their machines, because a clone may have the name of another node.

    ``root`` holds a state directory for each machine; with None, replicas are in memory.
    """

    def __init__(self, root: Path | None, config: Config, latency: float) -> None:
        super().__init__((), config=config, conditions=Conditions(latency, latency))
        self._config = config  # with its voters, for which `SimCluster` has a substitute
        self.root = root
        self.ledger = Ledger()
        self.settings: dict[str, Settings] = {}
        self.errors: dict[str, ClusterError] = {}
        """Why the latest process on a machine could not open its node, or could not join."""
        self.losses: list[StoreDataLoss] = []
        self._leaves: dict[str, bool | None] = {}  # the argument with which the node of a machine is closed
        self._files: defaultdict[Machine | None, list[StateFile | Database]] = defaultdict(list)

    def is_running(self, machine: str) -> bool:
        return machine in self._lives

    # -- processes

    async def launch(self, machine: str, settings: Settings) -> None:
        """Start a process, and return when it has begun to join or has failed to open its node."""
        self.settings[machine] = settings
        self.errors.pop(machine, None)
        try:
            await self.start(machine, seeds=())
        except ClusterError as error:
            self.errors[machine] = error

    async def end(self, machine: str, how: str) -> None:
        """End a process, if there is one. ``how`` is "leave", "close", "kill" or "crash".

        It may also be "signal", which closes the node as its `Config.leave_on_close` says.
        """
        if not self.is_running(machine):
            return
        if how in ("leave", "close", "signal"):
            self._leaves[machine] = None if how == "signal" else how == "leave"
            await self.stop(machine)
            return
        files = self._files.pop(self._lives[machine].machine, [])
        self.crash(machine, reset=how == "kill")
        for file in files:  # as the operating system would, so that the next process can lock them
            file.close()

    async def _live(self, life, _seeds, ready) -> None:
        machine, settings = life.name, self.settings[life.name]
        node = Node(
            f"{settings.name}@{self.address(machine)}",
            cookie=settings.cookie,
            config=replace(self._config, leave_on_close=settings.leave_on_close),
            network=life.network,
            state_dir=self.root and self.root / machine,
            environ={},
        )
        async with node, asyncio.TaskGroup() as group:
            node.on(StoreDataLoss, self.losses.append)
            if self._config.auto_remove_after is not None:
                node.ring.belong_to_group(())  # so that it rejoins after an automatic removal
            tasks = [group.create_task(self._join(machine, node, settings))]
            tasks += [group.create_task(self._serve(machine, node))] if settings.has_client else []
            ready.set_result(node)
            await life.leaving.wait()
            for task in tasks:
                task.cancel()
            await node.aclose(leave=self._leaves.pop(machine, True))

    async def _join(self, machine: str, node: Node, settings: Settings) -> None:
        alone = rng(f"join {machine}").random() < 0.8
        try:
            with suppress(JoinTimeout):  # it keeps dialling
                await node.ring.join(settings.ring, lambda: settings.discovery(), 3.0, alone=alone)  # noqa: PLW0108
        except ClusterError as error:
            self.errors[machine] = error  # the program goes on, so its client must get errors too

    async def _serve(self, machine: str, node: Node) -> None:
        chance = rng(f"client {machine}")
        while True:
            await self.ledger.add(machine, node.store("carts"), chance.choice(KEYS))
            await asyncio.sleep(_PACE * chance.random())

    # -- disks

    @contextmanager
    def tracking_files(self) -> Iterator[None]:
        """Record which process opens which files."""

        def track(kind: type) -> None:
            create = kind.__init__

            def created(file, *arguments) -> None:
                create(file, *arguments)
                self._files[here()].append(file)

            patched.setattr(kind, "__init__", created)

        with pytest.MonkeyPatch.context() as patched:
            track(StateFile)
            track(Database)
            yield

    def wipe(self, directory: str) -> None:
        """Remove the directory of a machine, or a copy of one."""
        if self.root is not None and (self.root / directory).exists():
            shutil.rmtree(self.root / directory)

    def restore(self, source: str, target: str, pattern: str) -> None:
        """Replace some files of a stopped machine by those of a copy."""
        for path in (self.root / target).glob(pattern):
            path.unlink()
        for path in (self.root / source).glob(pattern):
            shutil.copy2(path, self.root / target)

    def copy(self, source: str, target: str, pattern: str = "*") -> None:
        """Replace a directory by some files of another. For a running machine, this is an atomic snapshot."""
        self.wipe(target)
        (self.root / target).mkdir(mode=0o700)
        for path in (self.root / source).glob(pattern):
            shutil.copy2(path, self.root / target)
