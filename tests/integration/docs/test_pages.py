"""Every block of README and docs runs, or is checked by the test that is named here: `tests.support.pages` says how."""

import os
import re
import shlex
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import partialmethod
from pathlib import Path

import click
import pytest

from clusterkit import Fence
from clusterkit.cli.ask.failure import Failure
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.main import cli
from clusterkit.sync.shared import SharedNode
from tests.certificates import Authority
from tests.conftest import COOKIE
from tests.integration.docs.outputs import with_required_output
from tests.support import forked
from tests.support.pages import PAGES, ROOT, Block, blocks_of, run

BLOCKS = [block for page in PAGES for block in blocks_of(page)]
TRACING = ROOT / "docs/operations/tracing.md"

# Blocks that another test runs, by words that stand in them.
ELSEWHERE = {
    "await node.run_until_signal()": "integration/actors/test_actor_pages.py",
    "async def test_": "unit/testing/test_examples_of_testing.py",
    "from tasks import thumbnail": "integration/jobs/test_work_command.py",
    "from table import": "integration/docs/test_cluster_tutorial.py",
    "from cart import": "integration/docs/test_tutorial.py",
    "from chat import": "integration/docs/test_streamed_chat.py",
    "from tasks import build_report": "integration/docs/test_hosting.py",
    'os.environ["DATABASE_URL"]': "integration/docs/test_hosting.py",
    "# blog/": "integration/docs/test_flask_page.py",
    "# api/": "integration/docs/test_flask_page.py",
    "# migrations/env.py": "integration/docs/test_flask_page.py",
    "# game/": "integration/runtime/test_recipes.py",
    "# shop/": "integration/contrib/test_django_workers.py",
    "os.environ.pop(name, None)": "integration/docs/test_desk_pages.py",
    'if "node" in globals()': "integration/docs/test_desk_pages.py",
    "node.start_processes(": "integration/docs/test_pages.py",  # as files, which the children import
    "result = charge.delay(": "integration/docs/test_pages.py",  # as a file, since it needs to be the only node
}
# The same for commands.
COMMANDS = {
    'pip install "': "integration/docs/test_readme.py",
    "pip wheel": "integration/docs/test_readme.py",
    ".venv/bin/clusterkit demo --once": "integration/cli/test_demo.py",
    "-r tests/requirements.txt": "static/test_pinned_requirements.py",
    "python3 -m venv .venv && . .venv/bin/activate": "integration/docs/test_readme.py",
    "python app.py": "integration/actors/test_actor_pages.py",
    "export CLUSTERKIT_": "integration/deployment/test_deployment_files.py",
    "uvicorn --workers 4 ": "integration/docs/test_web_workers_page.py",
    "curl http://127.0.0.1:8000/workers": "integration/docs/test_web_workers_page.py",
}
INSTALLED = set(re.findall(r"^([\w-]+)==", (ROOT / "tests" / "requirements.txt").read_text(), re.MULTILINE))
"""The packages that the suite runs with."""


@pytest.fixture
def _closing_shared_nodes(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the module-level nodes, back ends and fences of a page, which would stay open until exit."""
    created = []

    def remember(self, init, *arguments, **settings):
        init(self, *arguments, **settings)
        created.append(self)

    for cls in (SharedNode, Fence):
        monkeypatch.setattr(cls, "__init__", partialmethod(remember, cls.__init__))
    yield
    for shared in created:
        shared.close()


@pytest.mark.usefixtures("_closing_shared_nodes")
@pytest.mark.parametrize("page", [page for page in PAGES if page != TRACING], ids=lambda p: str(p.relative_to(ROOT)))
def test_the_python_of_a_page_runs(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if page != ROOT / "README.md":  # which needs no setting
        monkeypatch.setenv("CLUSTERKIT_COOKIE", COOKIE)
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    monkeypatch.chdir(tmp_path)
    files = Authority().files(tmp_path, "foo")
    for file, name in ((files.certificate, "foo.pem"), (files.key, "foo.key"), (files.authority, "authority.pem")):
        file.rename(tmp_path / name)
    run(
        [
            with_required_output(block)
            for block in BLOCKS
            if block.page == page and block.kind == "python" and not any(words in block.text for words in ELSEWHERE)
        ]
    )


@pytest.mark.parametrize("shown", [None, "2\n"])
def test_an_example_of_a_guide_fails_with_a_missing_or_wrong_output(shown: str | None) -> None:
    block = Block(ROOT / "docs/guides/new.md", 7, "python", "print(1)\n", shown)
    with pytest.raises(AssertionError, match=r"new\.md:7: .*it printed '1"):
        run([with_required_output(block)])


def test_no_output_depends_on_the_moment_at_which_a_fragment_is_cancelled() -> None:
    """A fragment with ``async for`` is cancelled after two lines. Make it a program if it has to print more."""
    loops = [block for block in BLOCKS if block.kind == "python" and "async for" in block.text and not block.is_program]
    assert [str(block) for block in loops if (block.prints or "").count("\n") > 2] == []


def test_the_application_of_the_cache_guide_serves_a_value(tmp_path: Path) -> None:
    first, *others = blocks_of(ROOT / "docs/guides/cache.md")
    [application] = [block for block in others if "cache_app(" in block.text]
    request = """
from starlette.testclient import TestClient
with TestClient(app) as client:
    print(client.get("/cache/api/scores?key=bob").text)
"""
    program = first.text.replace("asyncio.run(main())", application.text + request)
    run_as_file(replace(application, text=program, prints="loading bob\n64\n"), tmp_path)


GUIDES = [
    *("stopping", "actors", "actors-by-key", "locks", "web", "deployment", "membership", "cache", "registry"),
    *("testing", "telemetry", "scheduler", "portal", "types", "hash-ring", "clocks"),
    *("settings", "backup", "sync", "topics", "store", "jobs", "recipes", "celery", "shards"),
    *("supervision", "pools", "changing-classes"),
]


@pytest.mark.slow
@pytest.mark.parametrize("guide", GUIDES)
def test_the_first_program_of_a_guide_runs_as_a_plain_file(guide, tmp_path):
    """A reader who pastes it has no cookie, no seed and no top-level await."""
    run_as_file(next(block for block in BLOCKS if block.page.stem == guide and block.kind == "python"), tmp_path)


@pytest.mark.parametrize("block", [b for b in BLOCKS if b.page == TRACING and b.kind == "python"], ids=str)
def test_a_program_about_traces_runs_in_a_process_of_its_own(block, tmp_path):
    """These programs install hooks, a tracer and Sentry for their whole process."""
    run_as_file(block, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("block", [b for b in BLOCKS if "node.start_processes(" in b.text], ids=str)
def test_a_program_with_child_processes_runs_as_a_file(block, tmp_path):
    run_as_file(with_required_output(block), tmp_path)


def run_as_file(block, tmp_path):
    (tmp_path / "program.py").write_text(block.text, encoding="utf-8")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CLUSTERKIT_")}
    environment |= {"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local"), "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "program.py"]
    done = forked.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert re.fullmatch(re.escape(block.prints or "").replace(r"\.\.\.", ".*"), done.stdout)


def test_every_block_says_what_it_is() -> None:
    assert [str(block) for block in BLOCKS if not block.kind] == [], (
        "write a language: docs/contributing/contributing.md"
    )


def typed() -> list[tuple[str, str]]:
    """Each command of the console blocks with its place; those of the page on the command line are run by that page."""
    return [
        (f"{block.page.relative_to(ROOT)}:{block.line + number}", command)
        for block in BLOCKS
        if block.kind == "console" and block.page.name not in ("command-line.md", "tutorial.md", "cluster.md")
        for number, line in enumerate(block.text.splitlines())
        if (command := _command(block, line))
    ]


def _command(block: Block, line: str) -> str:
    """The command of a line, without its comment; a block without ``$`` has only commands."""
    if "$ " in block.text and not line.startswith("$ "):
        return ""
    return re.sub(r"\s+# .*", "", line.removeprefix("$ "))


def test_every_documented_command_is_valid() -> None:
    assert [f"{place}: {command}" for place, command in typed() if not _works(command)] == []


def _works(command: str) -> bool:
    """Whether it is a program of examples/, a command of clusterkit that can be parsed, or run by a test."""
    words = shlex.split(command)
    if words[0] == "clusterkit":
        return _parses(words[1:])
    if words[0] == "python" and words[-1].startswith("examples/"):
        return (ROOT / words[-1]).exists()
    if words[:2] == ["pip", "install"] and INSTALLED.issuperset(words[2:]):
        return True
    return any(words in command for words in COMMANDS)


def _parses(words: list[str]) -> bool:
    """Whether the command line takes these words; nothing is run."""
    context = cli.make_context("clusterkit", list(words), obj=Settings())
    command: click.Command | None = cli
    rest = [*context._protected_args, *context.args]
    while isinstance(command, click.Group) and rest:
        name, command, rest = command.resolve_command(context, rest)
        assert command is not None
        context = command.make_context(name, rest, parent=context)
        rest = [*context._protected_args, *context.args]
    return True


def mentioned() -> list[tuple[str, str]]:
    """Each command of clusterkit in a text or in a block for another machine, with its place."""
    found = re.compile(r"`(clusterkit [^`]+)`|^(clusterkit .+)$", re.MULTILINE)
    texts = [
        (page, 1, re.sub(r"(?ms)^```.*?^```$", lambda block: "\n" * block[0].count("\n"), page.read_text()))
        for page in PAGES
    ]
    texts += [(block.page, block.line, block.text) for block in BLOCKS if block.kind == "sh"]
    return [
        (f"{page.relative_to(ROOT)}:{line + text.count(chr(10), 0, each.start())}", each[1] or each[2])
        for page, line, text in texts
        for each in found.finditer(text)
        if each[1] or line > 1
    ]


def test_every_command_that_is_mentioned_exists() -> None:
    """Options are checked too. Placeholders such as PORT need not be valid values."""
    unknown = []
    for place, command in mentioned():
        try:
            _parses(shlex.split(re.sub(r" \b[A-Z]+\b.*|\s+#.*", "", command.replace("\\|", "|")))[1:] or ["version"])
        except (click.NoSuchOption, click.exceptions.NoSuchCommand) as error:
            unknown.append(f"{place}: {error.message}")
        except click.ClickException, click.exceptions.Exit, Failure:
            pass  # an argument is missing
    assert unknown == []


def test_blocks_that_are_tested_elsewhere_and_their_tests_still_exist() -> None:
    for words, test in (ELSEWHERE | COMMANDS).items():
        assert (ROOT / "tests" / test).exists()
        assert any(words in block.text for block in BLOCKS), f"no page has {words!r} any more"
