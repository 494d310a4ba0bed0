"""Regenerate docs/operations/command-line.md: rerun every command that it shows. Also rewrite docs/reference/commands.md.

    python -m docs.scripts.make_cli_page        # on Linux

Edit the prose in the page itself. In a ``console`` block, the lines after each command are replaced with its current
output. A block preceded by the comment ``after a crash`` is run last. Values that vary between runs are replaced with
fixed samples, so the page changes only when a command's output does.
"""

import inspect
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from clusterkit.cli.commands.check import ask_check
from clusterkit.cli.table import TABLE, load
from clusterkit.node.admin.status.health import ask_status
from docs.scripts.cli_transcripts import ROOT, Cluster, Prompt, Same

PAGE = ROOT / "docs/operations/command-line.md"
COMMANDS = ROOT / "docs/reference/commands.md"
BLOCK = re.compile(r"(?<=^```console\n)(.*?)(?=^```$)", re.MULTILINE | re.DOTALL)
PROGRAM = re.compile(r"^```python\n# (\w+\.py)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
REFERENCE = re.compile(r"(?<=^<!-- commands -->\n)(.+)", re.MULTILINE | re.DOTALL)
AFTER_A_CRASH = "<!-- after a crash -->\n```console\n"


# -- the table of commands


def commands() -> Iterator[tuple[str, str, click.Command]]:
    """List all commands, including subcommands, each with its section and its name."""
    for name, line in TABLE.items():
        command = load(name)
        below = command.commands if isinstance(command, click.Group) else None
        yield from (
            [(line.section, name, command)]
            if below is None
            else [(line.section, f"{name} {sub}", below[sub]) for sub in below]
        )


def reference() -> str:
    """Build the table of commands, with the usage and the description of each."""
    rows, under = ["", "| command | what it does |", "|---|---|"], ""
    for section, name, command in commands():
        rows += [f"| **{section}** | |"] if section != under else []
        rows.append(_row(name, command))
        under = section
    return "\n".join([*rows, ""])


def _row(name: str, command: click.Command) -> str:
    context = click.Context(command)
    typed = " ".join(
        [name, *(param.make_metavar(context) for param in command.params if isinstance(param, click.Argument))]
    )
    does = " ".join(inspect.cleandoc(command.help or "").split("\n\n")[0].split())
    return f"| `{_cell(typed)}` | {_cell(does)} |"


def _cell(text: str) -> str:
    return text.replace("|", "\\|")


# -- what the commands print


def programs(page: str) -> dict[str, str]:
    """Find the programs of the page by the name of their file."""
    return dict(PROGRAM.findall(page))


@dataclass(frozen=True)
class Block:
    """A console block and the commands in it."""

    place: slice
    lines: list[str]
    is_late: bool

    @property
    def is_node(self) -> bool:
        """Whether it starts a node that keeps running."""
        return re.match(r"clusterkit (start|cache serve) ", self.lines[0]) is not None

    @property
    def is_prompt(self) -> bool:
        """Whether it shows a session of the prompt."""
        return self.lines[0] == "clusterkit"


def blocks_of(page: str) -> list[Block]:
    """Find the console blocks. A command is whatever follows ``$`` or clusterkit's own prompt."""
    return [
        Block(
            slice(*found.span()),
            re.findall(r"^(?:\$|clusterkit[^>\n]*>) (.+)$", found[0], re.MULTILINE),
            page[: found.start()].endswith(AFTER_A_CRASH),
        )
        for found in BLOCK.finditer(page)
    ]


def refreshed(page: str, folder: Path) -> str:
    """Run the commands of a page, and return the page with their current output."""
    blocks, same = blocks_of(page), Same()
    with Cluster(folder, programs(page)) as cluster:
        texts = [(block, f"$ {block.lines[0]}\n{cluster.start(block.lines[0])}") for block in blocks if block.is_node]
        cluster.until(ask_check, lambda reply: reply["agree"])
        texts += _run(cluster, [block for block in blocks if not (block.is_node or block.is_prompt or block.is_late)])
        _crash(cluster)
        texts += _run(cluster, [block for block in blocks if block.is_late])
        texts += _prompts(cluster, [block for block in blocks if block.is_prompt])
    for block, text in sorted(texts, key=lambda pair: pair[0].place.start, reverse=True):
        page = page[: block.place.start] + same(text).rstrip() + "\n" + page[block.place.stop :]
    return page


def _run(cluster: Cluster, blocks: Sequence[Block]) -> list[tuple[Block, str]]:
    printed = iter(cluster.run([line for block in blocks for line in block.lines]))
    return [(block, "".join(f"$ {line}\n{next(printed)}" for line in block.lines)) for block in blocks]


def _crash(cluster: Cluster) -> None:
    """Let an actor crash, kill a node, and wait until both are known."""
    cluster.run(["""clusterkit cast bravo greeter hello '""'"""])
    cluster.kill("charlie")
    cluster.until(lambda asked: ask_status(asked, 60.0), _is_known)


def _is_known(reply: Mapping[str, Any]) -> bool:
    problems = {problem["what"] for row in reply["rows"] for problem in row["problems"]}
    return any(problem.startswith("greeter") for problem in problems) and any(
        problem.startswith("down for") for problem in problems
    )


def _prompts(cluster: Cluster, blocks: Sequence[Block]) -> list[tuple[Block, str]]:
    """Type into each prompt in turn. All of them stay open until the last one has finished."""
    prompts = [Prompt(cluster.environ) for _ in blocks]
    for block, prompt in zip(blocks, prompts, strict=True):
        for line in block.lines[1:]:
            prompt.type(line)
    return [(block, f"$ clusterkit\n{prompt.end()}") for block, prompt in zip(blocks, prompts, strict=True)]


def made_again(page: str) -> str:
    """Return the page with up-to-date output."""
    with tempfile.TemporaryDirectory() as folder:
        return refreshed(page, Path(folder))


if __name__ == "__main__":
    COMMANDS.write_text(REFERENCE.sub(lambda _: reference(), COMMANDS.read_text()))
    PAGE.write_text(made_again(PAGE.read_text()))
