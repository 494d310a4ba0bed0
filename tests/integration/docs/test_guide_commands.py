"""The ``clusterkit`` commands of the guides work as they are printed, in their order, against the page's own example.

A command is a line of an ``sh`` or ``console`` block, or a span of code in the text that has ``--group``. Other spans only
mention a command, and `tests.integration.docs.test_pages` checks that it exists. A page's ``export`` lines apply to its
later commands. Only addresses are changed: each becomes a free port of this machine.
"""

import os
import re
import shlex
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from string import Template

import pytest

from clusterkit.testing.ports import hold_port
from tests.certificates import Authority
from tests.support.pages import FENCED, ROOT, blocks_of

GUIDES = ROOT / "docs/guides"
HUNG = 120.0  # seconds
COMMAND = re.compile(r"(?:python manage\.py )?clusterkit|export ")
ADDRESS = re.compile(r"\b(\d+\.\d+\.\d+\.\d+):(\d+)")
FIRST_MACHINE = ("127.0.0.1", "0.0.0.0", "10.0.0.1")

NOT_RUN = {
    "python manage.py clusterkit": "it needs a Django project; tests/integration/contrib runs these commands in one",
    "--database postgresql://": "it needs a PostgreSQL server",
    "--state-dir /var/lib/": "it writes outside the test's folder",
    "--tls-ca authority.pem": "it needs three Portals with certificates",
    "locks --admit": "it needs three machines, and a voter that has lost its disk",
    " ID": "the reader must fill in the id of a job",
}
"""The commands that cannot be run, by words that stand in them, and why."""

SERVERS = {
    r"jobs work (?!.*--burst)": "at a time",
    r"clusterkit portal": "127.0.0.1:",
    r"clusterkit agent": "can run",
    r"cache serve .*--http": "answers HTTP",
    r"cache serve": "caches",
}
"""The commands that run until they are stopped, with words that each prints when it is ready. A later command of the
same row replaces the earlier one."""

MEMBER = """
import asyncio, contextlib
from clusterkit import JobFailed, Node

async def main():
    async with Node({arguments}) as node:
        {steps}
        print("the example is running", flush=True)
        await node.run_until_signal()

asyncio.run(main())
"""


@dataclass(frozen=True)
class Example:
    """What the reader of a page has before its first command: files, and perhaps a running member."""

    files: dict[str, str] = field(default_factory=dict)
    node: str = ""
    """The arguments of the member's `Node`."""
    steps: tuple[str, ...] = ()
    """What the member does, as lines of Python."""


def code(page: str, words: str) -> str:
    """Return the first block of a guide that has these words, without the line that runs it."""
    text = next(block.text for block in blocks_of(GUIDES / page) if words in block.text)
    return text.replace("asyncio.run(main())", "")


def example_of(page: Path) -> Example:
    """Return the example of a guide. By default, it is a plain member of the first group that the commands name."""
    match page.name:
        case "actors-by-key.md":
            steps = ("from shop import Cart", "await node.actors(Cart)['ada'].add('pear')")
            return Example({"shop.py": code(page.name, "class Cart")}, "'shop'", steps)
        case "cache.md":
            loader = code(page.name, "def load_score") + "\nload = load_score\n"
            steps = ("from my_module import CacheGroup, load", "CacheGroup(node, 'scores', load)")
            return Example({"my_module.py": loader}, "'game'", steps)
        case "jobs.md":
            return Example({"tasks.py": code("jobs.md", "def thumbnail")})
        case "job-workers.md":
            steps = (
                "from tasks import thumbnail",
                "node.jobs.work(thumbnail)",
                "handle = await node.jobs.enqueue(thumbnail, 'notes.txt', id='notes')",
                "with contextlib.suppress(JobFailed): await handle.result()",
            )
            files = {"tasks.py": code("jobs.md", "def thumbnail")}
            return Example(files, "'photos', database='sqlite:///photos.db'", steps)
        case "locks.md":
            holder = "async def hold():\n  async with node.lock('invoice:7'): held.set(); await asyncio.Event().wait()"
            steps = ("held = asyncio.Event()", *holder.splitlines(), "task = asyncio.create_task(hold())")
            return Example({}, "'shop'", (*steps, "await held.wait()"))
        case "schedules.md":
            return Example(node="'shop', database='memory'")
        case "scheduler.md":
            return Example({"tasks.toml": code(page.name, "[resize]"), "resize.py": "import signal; signal.pause()"})
        case "web.md":
            return Example({"chat.py": code(page.name, "class Conversation")}, "'shop'")
    group = re.search(r"(?:clusterkit --group |CLUSTERKIT_GROUP=)([\w-]+)", "\n".join(commands_of(page)))
    return Example(node=repr(group[1]) if group else "")


def commands_of(page: Path) -> list[str]:
    """Return the commands and the ``export`` lines of a page, in their order."""
    text, found = page.read_text(encoding="utf-8"), []
    for part in re.finditer(rf"{FENCED.pattern}|`(?P<span>clusterkit\s+--group\s[^`]+)`", text, FENCED.flags):
        if part["span"]:
            found.append(" ".join(part["span"].split()))
        elif part["kind"] in ("sh", "console"):
            lines = part["text"].replace("\\\n", " ").splitlines()
            if any(line.startswith("$ ") for line in lines):  # the others are output
                lines = [line.removeprefix("$ ") for line in lines if line.startswith("$ ")]
            found += [re.sub(r"\s+# .*", "", line) for line in lines if COMMAND.match(line)]
    return found


def runnable(page: Path) -> list[str]:
    return [command for command in commands_of(page) if not any(words in command for words in NOT_RUN)]


class Desk:
    """A reader's folder and terminals."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self.stack = folder, stack
        self.ports: dict[tuple[str, str], int] = {}
        self.servers: dict[str, subprocess.Popen[bytes]] = {}
        self.numbers = count()
        self.environment = os.environ | {
            "CLUSTERKIT_LOCAL_DIR": str(folder / "local"),
            "CLUSTERKIT_WORKERS_URL": self.on_free_ports("http://127.0.0.1:8080"),  # its default
            "HOME": str(folder),
            "XDG_STATE_HOME": str(folder / "state"),
            "PWD": str(folder),
            "PYTHONPATH": str(ROOT),
        }

    def on_free_ports(self, text: str) -> str:
        def replace(address: re.Match[str]) -> str:
            key = ("" if address[1] in FIRST_MACHINE else address[1], address[2])
            if key not in self.ports:
                self.ports[key] = self.stack.enter_context(hold_port()).getsockname()[1]
            return f"127.0.0.1:{self.ports[key]}"

        return ADDRESS.sub(replace, text)

    def prepare(self, example: Example) -> None:
        files = Authority().files(self.folder)
        files.certificate.rename(self.folder / "node.pem")
        files.key.rename(self.folder / "node.key")
        files.authority.rename(self.folder / "authority.pem")
        for name, text in example.files.items():
            (self.folder / name).write_text(text, encoding="utf-8")
        if example.node:
            program = MEMBER.format(arguments=example.node, steps="\n        ".join(example.steps))
            self.serve("the example", ["-c", program], "the example is running")

    def type(self, command: str) -> None:
        """Run a command to its end, or until it is ready if it is a server."""
        line = command
        if line.startswith("clusterkit portal") and "--listen" not in line:
            line += " --listen 127.0.0.1:7777"  # its default
        line = Template(self.on_free_ports(line)).safe_substitute(self.environment)
        assert not re.search(r"://(?!127\.0\.0\.1:|/)|\s(-H|--host)\s", line), f"it names another host: {command}"

        program, *words = shlex.split(line)
        if program == "export":
            self.environment |= dict(word.split("=", 1) for word in words)
        elif kind := next((kind for kind in SERVERS if re.search(kind, line)), None):
            if former := self.servers.pop(kind, None):
                stop(former)
            self.servers[kind] = self.serve(command, ["-m", "clusterkit", *words], SERVERS[kind])
        else:
            process, log = self.start(["-m", "clusterkit", *words])
            assert process.wait(HUNG) == 0, f"it failed: {command}\n{log.read_text()}"

    def serve(self, what: str, arguments: list[str], ready: str) -> subprocess.Popen[bytes]:
        process, log = self.start(arguments)
        deadline = time.monotonic() + HUNG
        while ready not in log.read_text() and process.poll() is None:
            assert time.monotonic() < deadline, f"it never printed {ready!r}: {what}\n{log.read_text()}"
            time.sleep(0.05)
        assert process.poll() is None, f"it failed: {what}\n{log.read_text()}"
        return process

    def start(self, arguments: list[str]) -> tuple[subprocess.Popen[bytes], Path]:
        log = self.folder / f"terminal-{next(self.numbers)}.log"
        with log.open("wb") as file:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        self.stack.callback(stop, process)
        return process, log


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(HUNG)
    finally:
        process.kill()


def follow(page: Path, folder: Path) -> None:
    """Type the commands of a page. In the end, the servers that it has started must still be running."""
    with ExitStack() as stack:
        desk = Desk(folder, stack)
        desk.prepare(example_of(page))
        for command in runnable(page):
            desk.type(command)
        assert [server.args for server in desk.servers.values() if server.poll() is not None] == []


PAGES = [page for page in sorted(GUIDES.glob("*.md")) if any(line.startswith("clusterkit") for line in runnable(page))]


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_commands_of_a_guide_work_as_printed(page: Path, tmp_path: Path) -> None:
    follow(page, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["clusterkit jobs work tasks --concurrency 4", "clusterkit jobs list"])
def test_a_command_without_its_group_is_found(command: str, tmp_path: Path) -> None:
    page = tmp_path / "jobs.md"
    page.write_text(f"```sh\n{command}\n```\n")
    with pytest.raises(AssertionError, match=f"it failed: {command}"):
        follow(page, tmp_path)


def test_each_exception_is_still_needed() -> None:
    commands = [command for page in GUIDES.glob("*.md") for command in commands_of(page)]
    assert [words for words in NOT_RUN if not any(words in command for command in commands)] == []
