"""`clusterkit portal` as processes: alone with a file, and on a ring whose members are killed."""

import asyncio
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from clusterkit import KeyPut
from clusterkit.core.transport.tls import TLS
from clusterkit.portal import PortalClient
from tests.certificates import Authority
from tests.conftest import eventually
from tests.integration.cli.test_cli import COMMAND, cli, environment
from tests.support import forked

TIMEOUT = 90.0  # seconds


class Serving:
    """A Portal; what it prints is in a file."""

    def __init__(self, folder: Path, number: int, *options: str) -> None:
        self.log = folder / f"{number}.log"
        with self.log.open("wb") as log:
            command = [*COMMAND, "portal", "--listen", "127.0.0.1:0", *options]
            self.process = forked.Popen(command, env=environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    async def says(self, words: str) -> str:
        """Wait until it says these words, and return the next one."""
        await eventually(lambda: words in self.log.read_text() or self.process.poll() is not None, TIMEOUT)
        found = re.search(rf"{words}(\S*)", self.log.read_text())
        assert found, self.log.read_text()
        return found[1]

    async def ends(self) -> None:
        """Stop it cleanly."""
        self.process.send_signal(signal.SIGTERM)
        await eventually(lambda: self.process.poll() is not None, TIMEOUT)
        assert self.process.returncode == 0, self.log.read_text()


Starter = Callable[..., Serving]


@pytest.fixture(name="start")
def _start(tmp_path: Path) -> Iterator[Starter]:
    running: list[Serving] = []

    def start(*options: str) -> Serving:
        running.append(Serving(tmp_path, len(running), *options))
        return running[-1]

    yield start
    for each in running:
        each.process.kill()
        each.process.wait(TIMEOUT)


async def test_a_standalone_portal_keeps_its_keys_in_a_file(start: Starter, tmp_path: Path) -> None:
    files = Authority().files(tmp_path)
    for number in range(2):
        portal = start("--data", str(tmp_path), *files.options)
        address = await portal.says("serves keys on ")
        async with PortalClient(
            address, tls=TLS.from_files(files.certificate, files.key, files.authority), timeout=TIMEOUT
        ) as client:
            item = await client.get("n")
            assert (item.value if item else "0") == str(number)
            await client.set("n", str(number + 1))
        await portal.ends()
    assert (tmp_path / "portal.sqlite").exists()


async def test_a_watch_goes_on_when_its_portal_is_killed(start: Starter) -> None:
    ring = ["--ring", "portals"]
    portals: dict[str, Serving] = {}
    for name in "abc":
        portal = start(f"{name}@127.0.0.1:0", *ring)
        ring += ["--seed", await portal.says(f"{name} listens on ")]
        portals[await portal.says("serves keys on ")] = portal
    async with PortalClient(*portals, timeout=TIMEOUT) as client, client.watch("n") as changes:

        async def write() -> None:
            for number in range(60):
                await client.set(f"n{number}", str(number))
                if number == 20:
                    portals[next(iter(portals))].process.kill()  # the first one is in use

        writing = asyncio.ensure_future(write())
        seen: dict[str, str] = {}
        async with asyncio.timeout(TIMEOUT):
            while len(seen) < 60:
                change = await anext(changes)
                if isinstance(change, KeyPut):
                    assert change.key not in seen
                    seen[change.key] = change.value
            await writing
    assert seen == {f"n{number}": str(number) for number in range(60)}


def test_mistakes_are_explained() -> None:
    for options, text in (
        (["--seed", "127.0.0.1:1"], "--seed needs --ring ID"),
        (["a@127.0.0.1:0"], "NAME@HOST:PORT needs --ring ID"),
        (["--tls"], "--tls needs a certificate"),
        (["--ring", "r"], "a member of a ring needs an address: NAME@HOST:PORT"),
        (["a@127.0.0.1:0", "--ring", "r", "--data", "x"], "--data and --ring"),
        (["--listen", "here"], "here"),
        (["--listen", "127.0.0.1:0", "--data", "/dev/null/x"], "/dev/null"),
    ):
        done = cli("portal", *options)
        assert done.returncode in {1, 2}, done
        assert text in done.stderr
        assert "Traceback" not in done.stderr


@pytest.mark.parametrize("storage", [(), ("--database", "sqlite:///{}/keys.db"), ("a@127.0.0.1:0", "--ring", "r")])
def test_an_unprotected_address_beyond_loopback_is_refused_before_anything_starts(tmp_path: Path, storage) -> None:
    for options, remedy in (
        (["--listen", "0.0.0.0:0"], "--no-tls"),
        (["--listen", "[::]:0"], "--no-tls"),
        (["--listen", "127.0.0.1:0", "--http", "0.0.0.0:0", "--no-tls"], "--http-token-file"),
    ):
        done = cli("portal", *(word.format(tmp_path) for word in storage), *options)
        assert (done.returncode, done.stdout, list(tmp_path.iterdir())) == (2, "", [])
        assert remedy in done.stderr


def test_no_tls_and_a_token_allow_an_address_beyond_loopback(tmp_path: Path) -> None:
    options = "--listen", "0.0.0.0:0", "--no-tls", "--http", "0.0.0.0:0", "--data", tmp_path / "missing/keys"
    done = cli("portal", *options, env=environment(CLUSTERKIT_HTTP_TOKEN="0123456789abcdefghij"))
    assert "missing" in done.stderr  # it came as far as opening the store
