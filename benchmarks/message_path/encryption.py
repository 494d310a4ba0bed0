"""Encrypted calls against signed ones, TLS, xoscar and grpc.aio: ``python -m benchmarks.message_path encrypted``.

The processes and the checks are those of `benchmarks.message_path.python_rivals`, on asyncio's own loop.
The package of release 0.9.0 is taken from the git history. xoscar has no TLS.
"""

import asyncio
import os
import subprocess
import tempfile
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from benchmarks import report, servers
from benchmarks.message_path.calls import Load
from benchmarks.message_path.python_rivals import CALLERS, Contestant, child, take_turn
from benchmarks.side_by_side import table_of, take_turns

RELEASE = "7612e505"  # 0.9.0
OURS, IN_BATCHES = "encrypted", "64 B, batches of 64"
LOADS = {
    "64 KiB, 64 callers": Load(64 << 10, CALLERS),
    "1 MiB, 4 callers": Load(1 << 20, 4),
    "64 B, one caller": Load(64, 1),
    "64 B, 64 callers": Load(64, CALLERS),
    IN_BATCHES: Load(64, CALLERS),
}
CONTESTANTS = {
    "0.9.0 over TLS": Contestant("clusterkit"),
    "0.9.0, signed": Contestant("clusterkit"),
    OURS: Contestant("clusterkit"),
    "grpc.aio on streams over TLS": Contestant("grpc", "stream"),
    "plain xoscar": Contestant("xoscar"),
    "plain grpc.aio on streams": Contestant("grpc", "stream"),
}


def make_certificates(folder: Path) -> dict[str, str]:
    """Write one certificate for both processes, and return the variables that name its files."""
    authority = servers.library("trustme").CA()
    own = authority.issue_cert("server", "client", "127.0.0.1")
    files = {"CERT": own.cert_chain_pems[0], "KEY": own.private_key_pem, "CA": authority.cert_pem}
    for name, content in files.items():
        (folder / name).touch(0o600)
        content.write_to_path(folder / name)
    return {f"CLUSTERKIT_TLS_{name}": str(folder / name) for name in files}


def unpack_release(folder: Path) -> dict[str, str]:
    """Unpack the package of `RELEASE`, and return the variables with which a process imports it."""
    archive = subprocess.check_output(["git", "archive", RELEASE, "clusterkit"], cwd=report.ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
    return {"PYTHONSAFEPATH": "1", "PYTHONPATH": f"{folder}{os.pathsep}{report.ROOT}"}


async def compare(folder: Path, rounds: int, seconds: float) -> str:
    """Return the table."""
    tls, release = make_certificates(folder), unpack_release(folder)
    variables = {
        "0.9.0 over TLS": release | tls,
        "0.9.0, signed": release,
        "grpc.aio on streams over TLS": tls,
    }
    async with AsyncExitStack() as stack:
        callers, contestants = {}, {}
        for name, (library, _) in CONTESTANTS.items():
            callers[name] = await stack.enter_async_context(
                child("drive", library, "asyncio", **variables.get(name, {}))
            )
            await asyncio.wait_for(servers.read_line(callers[name]), servers.START_TIMEOUT)
        for label, load in LOADS.items():
            for name, contestant in CONTESTANTS.items():
                way = "batch" if label == IN_BATCHES else contestant.way
                contestants[label, name] = partial(take_turn, callers[name], way, load, seconds)
        turns = await take_turns(contestants, rounds)
    rivals = [(label, name) for label, name in contestants if name != OURS]
    rows = [[f"{label}, against {name}", *turns.cells((label, OURS), (label, name))] for label, name in rivals]
    return table_of("payloads per second", rows)


def main(arguments: list[str]) -> None:
    options = report.parser(__doc__, rounds=31, seconds=0.15).parse_args(arguments)
    versions = servers.require("cryptography", "xoscar", "grpcio")
    with tempfile.TemporaryDirectory() as folder:
        table = asyncio.run(compare(Path(folder), options.rounds, options.seconds))
    report.publish("encrypted-calls", table, options, versions)
