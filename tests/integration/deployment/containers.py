"""Runs a workload as a container platform would, without a container engine.

A container has its own address, host name, process ids and local folder, and resolves names only through a hosts file
that the test writes. Its programs come from the environment of the tests, and each mount point in its variables is
replaced by a temporary folder. The test itself moves to one more host on the same switch, from which nothing else can
be reached. Containers are killed when the test's process ends.
"""

import asyncio
import os
import shutil
import signal
import sys
import time
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import httpx
import psutil

from clusterkit.testing.namespaces import Namespaces
from tests.integration.deployment.manifests import ROOT
from tests.support.hosts import need_namespaces, on_host

DEADLINE = 180.0  # seconds for one step, on a busy machine
OUTSIDE = "outside"
_HOSTS_FILE_SIZE = 4096
_PREPARE = (
    'hostname "$1" && mount --bind "$2/hosts" /etc/hosts && mount --bind "$2/nsswitch.conf" /etc/nsswitch.conf'
    ' && shift 2 && exec "$@"'
)


async def until(condition, what):
    """Wait until a function returns true."""
    deadline = time.monotonic() + DEADLINE
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        await asyncio.sleep(0.1)


def http_client():
    """Return a client that connects anew for each request, so that its requests reach all workers."""
    limits = httpx.Limits(max_keepalive_connections=0)
    return httpx.AsyncClient(trust_env=False, verify=False, limits=limits, timeout=httpx.Timeout(60, connect=10))


class Container:
    """One run of a workload's command."""

    def __init__(self, name, host, address, log):
        self.name, self.host, self.address, self.log = name, host, address, log
        self.ready = False
        self.stopping = False
        self.variables = {}
        self.process = None
        self.probing = None

    @property
    def pid(self):
        """The id, outside the container, of its process 1; None if that does not run."""
        with suppress(psutil.NoSuchProcess, IndexError):
            return psutil.Process(self.process.pid).children()[0].pid

    async def run(self, *command):
        """Run a command in the container, as `kubectl exec` does. Return its exit code and its output."""
        process = await asyncio.create_subprocess_exec(
            *("nsenter", f"--target={self.pid}", "--net", "--uts", "--mount", "--pid", "--wd", *command),
            env=self.variables,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            output, _ = await asyncio.wait_for(process.communicate(), DEADLINE)
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                await process.communicate()
        return process.returncode, output.decode()

    async def kill(self):
        """Kill process 1, upon which the kernel kills all others."""
        while self.probing.cancel():  # Python 3.11 can lose a cancellation just as a probe ends
            await asyncio.wait([self.probing], timeout=0.5)
        if self.process.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid or self.process.pid, signal.SIGKILL)
        await self.process.wait()


class Platform:
    """Starts and stops containers, gives each a new address, and knows which of them are ready."""

    def __init__(self, hosts, folder, client):
        self.address = hosts.address(OUTSIDE)
        """The address of the test itself, and of the servers that it starts."""
        self.client = client
        self.containers = {}
        """The containers that exist now, by their names."""
        self.history = []
        self._hosts = hosts
        self._folder = folder
        self._unused = [name for name in hosts.names if name != OUTSIDE]
        self._names = {"127.0.0.1": "localhost", self.address: "db"}
        self._write_hosts_file()
        (folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")

    @property
    def endpoints(self):
        """The containers to which a load balancer would send requests."""
        return [container for container in self.containers.values() if container.ready and not container.stopping]

    async def start(self, workload, *names):
        """Start containers without waiting for them."""
        for name in names:
            host = self._unused.pop(0)
            container = Container(name, host, self._hosts.address(host), self._folder / f"{host}-{name}.log")
            self._names[container.address] = f"{name} {workload.dns_name or ''}"
            self._write_hosts_file()
            container.variables = self._variables(workload, container)
            directory = self._folder / host / "app"
            directory.mkdir(parents=True)
            for file in workload.image.files:
                shutil.copy(file, directory)
            with container.log.open("wb") as log:
                container.process = await asyncio.create_subprocess_exec(
                    *self._hosts.within(host),
                    *("setpriv", "--pdeathsig=KILL", "unshare", "--uts", "--pid", "--mount-proc", "--kill-child"),
                    *("sh", "-c", _PREPARE, "sh", name, self._folder, *workload.image.command),
                    env=container.variables,
                    cwd=directory,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            container.probing = asyncio.create_task(self._keep_probing(container, workload.probe))
            self.containers[name] = container
            self.history.append(container)

    async def until_ready(self):
        """Wait until all containers are ready. None of them may exit."""

        def all_ready():
            for container in self.containers.values():
                assert container.process.returncode is None, f"{container.name} has exited"
            return all(container.ready for container in self.containers.values())

        await until(all_ready, "all containers are ready")

    async def stop(self, workload, name):
        """Stop a container gracefully. It must exit by itself."""
        container = self.containers[name]
        container.stopping = True
        if workload.pre_stop:
            assert await container.run(*workload.pre_stop) == (0, "")
        os.kill(container.pid, signal.SIGTERM)
        assert await asyncio.wait_for(container.process.wait(), DEADLINE) == 0
        await self.vanish(name)

    async def vanish(self, name):
        """Remove a container as if its machine had lost power: no packet tells its peers."""
        container = self.containers.pop(name)
        unplug = await asyncio.create_subprocess_exec(
            *self._hosts.within(container.host), "ip", "link", "set", "eth0", "down"
        )
        assert await unplug.wait() == 0
        await container.kill()
        del self._names[container.address]
        self._write_hosts_file()

    async def passes(self, container, probe):
        """Run a probe once."""
        if probe.command:
            return (await container.run(*probe.command))[0] == 0
        try:
            url = f"http://{container.address}:{probe.port}{probe.path}"
            return (await self.client.get(url, timeout=probe.timeout)).is_success
        except httpx.TransportError:
            return False

    async def _keep_probing(self, container, probe):
        failures = 0
        while True:
            await asyncio.sleep(probe.interval if container.ready else min(probe.interval, 2 if probe.command else 0.5))
            failures = 0 if await self.passes(container, probe) else failures + 1
            container.ready = failures == 0 or (container.ready and failures < probe.failures)

    def _variables(self, workload, container):
        mounts = {path: self._folder / "volumes" / container.name / path.strip("/") for path in workload.volumes}
        mounts |= {path: self._folder / container.host / path.strip("/") for path in workload.secrets}
        for path, folder in mounts.items():
            folder.mkdir(parents=True, exist_ok=True)
            for file, content in workload.secrets.get(path, {}).items():
                (folder / file).write_text(content)
                (folder / file).chmod(0o440)  # Kubernetes adds the group's permission for an fsGroup
        variables = {}
        for key, template in (workload.image.variables | workload.variables).items():
            variables[key] = template.format(name=container.name, address=container.address)
            for path, folder in mounts.items():
                variables[key] = variables[key].replace(path, str(folder))
        return variables | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "HOME": str(self._folder / container.host),
            "CLUSTERKIT_LOCAL_DIR": str(self._folder / container.host / "local"),
            "RESOLV_MULTI": "on",  # a name in the hosts file may have several addresses
        }

    def _write_hosts_file(self):
        """Overwrite the file in place, because it is mounted, and at its full size, so that it is never empty."""
        text = "".join(f"{address} {names}\n" for address, names in self._names.items())
        (path := self._folder / "hosts").touch()
        with path.open("r+") as file:
            file.write(text.ljust(_HOSTS_FILE_SIZE, "\n"))

    def logs(self):
        """Return the output of all containers, without what a healthy web server prints, or `unshare` after a kill."""
        return "\n".join(
            f"{container.name} ({container.address}): {line}"
            for container in self.history
            for line in container.log.read_text().splitlines()
            if not line.startswith(("INFO: ", "unshare: sigprocmask"))
        )


@asynccontextmanager
async def run_platform(folder, containers):
    """Provide a platform that can start this number of containers in all. The block runs on the host `OUTSIDE`."""
    need_namespaces(unshare="util-linux", nsenter="util-linux", setpriv="util-linux", hostname="hostname", tini="tini")
    async with Namespaces([OUTSIDE, *(f"host{number}" for number in range(containers))]) as hosts:
        with on_host(hosts, OUTSIDE):
            async with http_client() as client:
                platform = Platform(hosts, folder, client)
                try:
                    yield platform
                finally:
                    for container in platform.history:
                        await container.kill()
                    print(platform.logs())
