"""The processes of the site on one stack, and the load on them. Linux only."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from statistics import fmean, median, quantiles
from typing import Any, NamedTuple

import psutil

from benchmarks import servers

CONNECTIONS = 8  # requests that are under way at any time
_SHOWN = 12  # products on a page
_WORKERS = {
    "clusterkit": ["-c", "import shop; shop.run_worker()"],
    "Celery": ["-m", "celery", "--app", "shop", "worker", "--concurrency", "1"],
    "Dramatiq": ["-m", "dramatiq", "shop", "--processes", "1"],
}


class Mix(NamedTuple):
    """What requests do besides one rate-limit hit, two ``get`` and one ``get_many``. 0 means never."""

    set_every: int = 10
    sets: int = 1
    job_every: int = 5
    message_every: int = 0

    def of(self, number: int) -> tuple[int, int, int]:
        """Return the numbers of sets, jobs and messages of one request."""
        sets, jobs, messages = (
            int(bool(every) and (number + shift) % every == 0)
            for shift, every in enumerate((self.set_every, self.job_every, self.message_every))
        )
        return sets * self.sets, jobs, messages


class Deployment:
    """Web workers, a job worker and a consumer in ``folder``. ``stack`` ends them."""

    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self.pids: dict[str, int] = {}
        """The first process of each role. The owner adds that of a server."""
        self._folder, self._stack = folder, stack
        self._port, self._requests = servers.free_port(), 0
        (folder / "arrivals").touch()
        self._arrivals = stack.enter_context((folder / "arrivals").open())

    async def start(self, shop: tuple[str, str, Any], web_workers: int, tree: Path, more: Mapping[str, str]) -> None:
        """Start the site with the clusterkit in ``tree``, and ``more`` environment variables."""
        folder = str(self._folder)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("CLUSTERKIT_")}
        environment |= {"SHOP": json.dumps(shop), "DJANGO_SETTINGS_MODULE": "shop", "HOME": folder, **more}
        environment |= {"CLUSTERKIT_LOCAL_DIR": f"{folder}/run", "PYTHONPATH": f"{tree}:{Path(__file__).parent}"}
        web = f"gunicorn --workers {web_workers} --bind 127.0.0.1:{self._port} django.core.wsgi:get_wsgi_application()"
        commands = {"worker": _WORKERS[shop[0]], "web": ["-m", *web.split()]}
        commands["consumer"] = ["-c", "import shop; shop.run_consumer()"]
        log = self._stack.enter_context((self._folder / "log").open("w"))
        for role, command in commands.items():
            process = await asyncio.create_subprocess_exec(
                sys.executable, *command, cwd=folder, env=environment, stdout=log, stderr=subprocess.STDOUT, process_group=0
            )  # fmt: skip
            self._stack.push_async_callback(_kill, process)
            self.pids[role] = process.pid
        await self._await([("consumer", 0)])
        async with asyncio.timeout(servers.START_TIMEOUT):
            while True:
                with suppress(ConnectionRefusedError):
                    await self._get("stock")
                    return
                await asyncio.sleep(0.1)

    def _failure(self, problem: str) -> RuntimeError:
        return RuntimeError(f"{problem}. The site's log ends with:\n{(self._folder / 'log').read_text()[-2_000:]}")

    async def _get(self, path: str) -> Any:
        """Make a request on a plain socket, because a real client would take a large share of the machine."""
        loop, response = asyncio.get_running_loop(), b""
        with socket.socket() as connection:
            connection.connect(("127.0.0.1", self._port))
            connection.sendall(f"GET /{path} HTTP/1.0\r\nHost: shop\r\n\r\n".encode())
            connection.shutdown(socket.SHUT_WR)
            connection.setblocking(False)
            while data := await loop.sock_recv(connection, 65_536):
                response += data
        head, _, body = response.partition(b"\r\n\r\n")
        if head.split()[1:2] != [b"200"]:
            raise self._failure(f"/{path} answered {head[:40]!r}")
        return json.loads(body)

    async def _await(self, expected: Iterable[tuple[str, int]]) -> list[float]:
        """Wait until exactly these jobs and messages have arrived. Return the delays of the jobs."""
        wanted, text, deadline = Counter(expected), "", time.monotonic() + servers.START_TIMEOUT
        while (text := text + self._arrivals.read()).count("\n") < len(wanted) and time.monotonic() < deadline:
            await asyncio.sleep(0.005)
        lines = [line.split() for line in text.splitlines()]
        if Counter((kind, int(number)) for kind, number, _ in lines) != wanted:
            raise self._failure(f"{len(lines)} jobs and messages arrived, and not the {len(wanted)} that were sent")
        return [float(delay) for kind, _, delay in lines if kind == "job"]

    def _processes(self, role: str = "") -> list[psutil.Process]:
        if ended := [name for name, pid in self.pids.items() if not psutil.pid_exists(pid)]:
            raise self._failure(f"the {ended[0]} has ended")
        firsts = [psutil.Process(pid) for name, pid in self.pids.items() if role in ("", name)]
        return [process for first in firsts for process in (first, *first.children(recursive=True))]

    def processor_time(self, role: str = "") -> float:
        """Return the seconds that one role or all have used, by the clocks of clock_getcpuclockid(3)."""
        return sum(time.clock_gettime((~process.pid << 3) | 2) for process in self._processes(role))

    def memory(self) -> float:
        """Return the bytes of all processes, with shared pages counted once."""
        return sum(process.memory_full_info().pss for process in self._processes())

    async def turn(self, mix: Mix, seconds: float) -> dict[str, float]:
        """Make requests for some seconds, and wait for their jobs and messages. Return the rate and some times."""
        expected: list[tuple[str, int]] = []
        times: list[float] = []
        enqueuing: list[float] = []

        async def visit() -> None:
            while (sent := time.perf_counter()) < began + seconds:
                self._requests = number = self._requests + 1
                sets, jobs, messages = mix.of(number)
                answer = await self._get(f"{number}/{sets}/{jobs}/{messages}")
                times.append(time.perf_counter() - sent)
                if answer["shown"] != _SHOWN:
                    raise self._failure(f"request {number} got {answer['shown']} of its {_SHOWN} products")
                expected.extend([("job", number)] * jobs + [("message", number)] * messages)
                enqueuing.extend([answer["enqueuing"]] * jobs)

        used, used_by_worker, began = self.processor_time(), self.processor_time("worker"), time.perf_counter()
        async with asyncio.timeout(seconds + servers.START_TIMEOUT):
            await asyncio.gather(*(visit() for _ in range(CONNECTIONS)))
        delays = await self._await(expected) or [0.0]
        rate, percentiles = len(times) / (time.perf_counter() - began), quantiles(times, n=100, method="inclusive")
        durations = {"median": percentiles[49], "slow": percentiles[98], "delay": median(delays)}
        durations["request"] = (self.processor_time() - used) / len(times)
        durations["job"] = (self.processor_time("worker") - used_by_worker) / len(delays)
        durations["enqueue"] = fmean(enqueuing or [0.0])
        return {"rate": rate} | {name: 1_000 * duration for name, duration in durations.items()}

    async def check(self) -> None:
        """Fail unless the rate limits have counted every request."""
        if (hits := (await self._get("hits"))["hits"]) != self._requests:
            raise self._failure(f"{hits} hits were counted for {self._requests} requests")


async def _kill(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()
