"""A Portal beside redis-server: sets and gets a second, in one run.

    python -m benchmarks.portal                  # half a minute; needs redis-server

Both servers run as processes, without a disk. One load generator, the same for both, has 64 connections, and sends the next
request on each when the answer to the last one is there: nothing is pipelined. It knows each protocol only as bytes to send and
the length of the answer. Values have 100 bytes. Rounds alternate; the figures are medians.

The generator may be slower than a server. So the processor time of the servers for each request is printed too.
"""

import argparse
import os
import re
import select
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from statistics import median
from typing import NamedTuple

from benchmarks.servers import free_port
from benchmarks.side_by_side import machine
from clusterkit.portal.messages import pack, proto

CONNECTIONS = 64
KEYS = [f"key-{number:04}" for number in range(1_000)]
VALUE = "x" * 100
TICK = os.sysconf("SC_CLK_TCK")  # a second


class Job(NamedTuple):
    """Requests, and the bytes of each answer."""

    requests: Sequence[bytes]
    answer: int


class Server(NamedTuple):
    """A running server, and what it is asked."""

    pid: int
    port: int
    jobs: dict[str, Job]


def job(request: Callable[[str], bytes], answer: bytes) -> Job:
    """Return the requests for all keys; all answers are as long as this one."""
    return Job([request(key) for key in KEYS], len(answer))


@contextmanager
def portal(*options: str) -> Iterator[Server]:
    """Run a Portal."""
    key = KEYS[0]
    jobs = {
        "set": job(lambda key: pack(proto.SetRequest(key=key, value=VALUE)), pack(proto.SetResponse(key=key))),
        "get": job(lambda key: pack(proto.GetRequest(key=key)), pack(proto.GetResponse(key=key, value=VALUE))),
    }
    command = [sys.executable, "-m", "clusterkit", "portal", "--listen", "127.0.0.1:0", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        found = re.search(r":(\d+)", process.stdout.readline())
        assert found is not None
        yield Server(process.pid, int(found[1]), jobs)
        process.terminate()


@contextmanager
def redis() -> Iterator[Server]:
    """Run a Redis server."""
    jobs = {
        "set": job(lambda key: f"*3\r\n$3\r\nSET\r\n$8\r\n{key}\r\n$100\r\n{VALUE}\r\n".encode(), b"+OK\r\n"),
        "get": job(lambda key: f"*2\r\n$3\r\nGET\r\n$8\r\n{key}\r\n".encode(), f"$100\r\n{VALUE}\r\n".encode()),
    }
    port = free_port()
    command = ["redis-server", "--port", str(port), "--save", "", "--bind", "127.0.0.1"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", port)) == 0:
                    break
            time.sleep(0.05)
        yield Server(process.pid, port, jobs)
        process.terminate()


def load(port: int, job: Job, seconds: float) -> float:
    """Return how many requests a second the server answers."""
    requests, answer = job
    with ExitStack() as stack:
        poll = stack.enter_context(select.epoll())
        connections = {}
        for _ in range(CONNECTIONS):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connections[connection.fileno()] = connection
            poll.register(connection, select.EPOLLIN)
        missing = dict.fromkeys(connections, answer)
        for number, connection in enumerate(connections.values()):
            connection.send(requests[number])
        sent = CONNECTIONS
        start = now = time.perf_counter()
        while now < start + seconds or sent < CONNECTIONS + len(requests):  # at least once for each key
            for descriptor, _ in poll.poll(30):
                connection = connections[descriptor]
                received = connection.recv(4096)
                if not received:
                    raise SystemExit("the server has closed a connection")
                missing[descriptor] -= len(received)
                if missing[descriptor] == 0:
                    missing[descriptor] = answer
                    connection.send(requests[sent % len(requests)])
                    sent += 1
            now = time.perf_counter()
        return (sent - CONNECTIONS) / (now - start)


def processor_time(pid: int) -> float:
    """Return the seconds that a process has computed."""
    with open(f"/proc/{pid}/stat") as file:  # noqa: PTH123 - as short
        fields = file.read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICK


def main(rounds: int, seconds: float) -> None:
    """Measure, and print the figures."""
    if not shutil.which("redis-server"):
        raise SystemExit("redis-server is missing: apt-get install redis-server")
    rates: dict[tuple[str, str], list[float]] = {}
    costs: dict[tuple[str, str], list[float]] = {}
    with portal() as one, redis() as other:
        servers = {"Portal": one, "redis-server": other}
        for round_ in range(rounds + 1):  # the first one writes the keys, and does not count
            for name in ("set", "get"):
                for label, server in servers.items():
                    before = processor_time(server.pid)
                    rate = load(server.port, server.jobs[name], seconds if round_ else 0.2)
                    if round_:
                        rates.setdefault((name, label), []).append(rate)
                        cost = (processor_time(server.pid) - before) / (rate * seconds) * 1e6
                        costs.setdefault((name, label), []).append(cost)
    print(machine())
    for name in ("set", "get"):
        for label in servers:
            rate, cost = median(rates[name, label]), median(costs[name, label])
            print(f"{name}, {label:14} {rate:10,.0f} a second  {cost:6.1f} us of its processor for each")
        ours, theirs = (rates[name, label] for label in servers)
        ratios = [mine / its for mine, its in zip(ours, theirs, strict=True)]
        print(f"{name}: {median(ratios):.2f} of redis-server's rate  (rounds: {min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0, help="of each measurement")
    options = parser.parse_args()
    main(options.rounds, options.seconds)
