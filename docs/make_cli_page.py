"""Refreshes docs/command-line.md: runs every command that it shows, and writes its table of all commands.

    python -m docs.make_cli_page        # on Linux

Texts are edited in the page itself. In a ``console`` block what follows a typed line is replaced by what it prints now. A
block with the comment ``after a crash`` before it is run last. Incarnations, digests, times, ports and names of clients
are replaced too, so that a page made again differs only where a command does.
"""  # noqa: INP001 - a script beside the pages

import inspect
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from clusterkit.cli.commands.check import ask_check
from clusterkit.cli.commands.status_reports import ask_status
from clusterkit.cli.table import TABLE, load
from docs.cli_transcripts import ROOT, Cluster, Prompt, Same

PAGE = ROOT / "docs" / "command-line.md"
BLOCK = re.compile(r"(?<=^```console\n)(.*?)(?=^```$)", re.MULTILINE | re.DOTALL)
PROGRAM = re.compile(r"^```python\n# (\w+\.py)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
REFERENCE = re.compile(r"(?<=^<!-- commands -->\n)(.*?)(?=^## )", re.MULTILINE | re.DOTALL)
AFTER_A_CRASH = "<!-- after a crash -->\n```console\n"


# -- the table of commands


def commands() -> Iterator[tuple[str, str, click.Command]]:
    """List all commands, those of groups too, each with its section and its name."""
    for name, line in TABLE.items():
        command = load(name)
        below = command.commands if isinstance(command, click.Group) else None
        yield from (
            [(line.section, name, command)]
            if below is None
            else [(line.section, f"{name} {each}", below[each]) for each in below]
        )


def reference() -> str:
    """Write the table of commands: how each is typed, what it does, its options."""
    rows, under = ["", "| command | what it does | options |", "|---|---|---|"], ""
    for section, name, command in commands():
        rows += [f"| **{section}** | | |"] if section != under else []
        rows.append(_row(name, command))
        under = section
    return "\n".join([*rows, "", ""])


def _row(name: str, command: click.Command) -> str:
    context = click.Context(command)
    typed = " ".join(
        [name, *(each.make_metavar(context) for each in command.params if isinstance(each, click.Argument))]
    )
    does = " ".join(inspect.cleandoc(command.help or "").split("\n\n")[0].split())
    options = [each for each in command.params if isinstance(each, click.Option) and not each.hidden]
    listed = ", ".join(f"`{_cell(_option(each, context))}`" for each in options)
    return f"| `{_cell(typed)}` | {_cell(does)} | {listed} |".replace("|  |", "| |")


def _option(option: click.Option, context: click.Context) -> str:
    name = max(option.opts, key=len)
    return name if option.is_flag else f"{name} {option.make_metavar(context)}"


def _cell(text: str) -> str:
    return text.replace("|", "\\|")


# -- what the commands print


def programs(page: str) -> dict[str, str]:
    """Find the programs of the page by the name of their file."""
    return dict(PROGRAM.findall(page))


@dataclass(frozen=True)
class Block:
    """A console block, and the lines that are typed in it."""

    place: slice
    lines: list[str]
    is_late: bool

    @property
    def is_node(self) -> bool:
        """Whether it shows a node that starts, and goes on."""
        return re.match(r"clusterkit (start|cache serve) ", self.lines[0]) is not None

    @property
    def is_prompt(self) -> bool:
        """Whether it shows a session of the prompt."""
        return self.lines[0] == "clusterkit"


def blocks_of(page: str) -> list[Block]:
    """Find the console blocks; typed is what stands after ``$``, or at the prompt of clusterkit."""
    return [
        Block(
            slice(*found.span()),
            re.findall(r"^(?:\$|clusterkit[^>\n]*>) (.+)$", found[0], re.MULTILINE),
            page[: found.start()].endswith(AFTER_A_CRASH),
        )
        for found in BLOCK.finditer(page)
    ]


def refreshed(page: str, folder: Path) -> str:
    """Run what a page shows; return the page with today's output."""
    blocks, same = blocks_of(page), Same()
    with Cluster(folder, programs(page)) as cluster:
        texts = [(each, f"$ {each.lines[0]}\n{cluster.start(each.lines[0])}") for each in blocks if each.is_node]
        cluster.until(ask_check, lambda told: told["agree"])
        texts += _run(cluster, [each for each in blocks if not (each.is_node or each.is_prompt or each.is_late)])
        _crash(cluster)
        texts += _run(cluster, [each for each in blocks if each.is_late])
        texts += _prompts(cluster, [each for each in blocks if each.is_prompt])
    for block, text in sorted(texts, key=lambda each: each[0].place.start, reverse=True):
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


def _is_known(told: Mapping[str, Any]) -> bool:
    problems = {each["what"] for row in told["rows"] for each in row["problems"]}
    return any(each.startswith("greeter") for each in problems) and any(
        each.startswith("down for") for each in problems
    )


def _prompts(cluster: Cluster, blocks: Sequence[Block]) -> list[tuple[Block, str]]:
    """Type into one prompt after the other; all stay open until the last has ended."""
    prompts = [Prompt(cluster.environ) for _ in blocks]
    for block, prompt in zip(blocks, prompts, strict=True):
        for line in block.lines[1:]:
            prompt.type(line)
    return [(block, f"$ clusterkit\n{prompt.end()}") for block, prompt in zip(blocks, prompts, strict=True)]


def made_again(page: str) -> str:
    """Return the page with today's output and today's commands."""
    with tempfile.TemporaryDirectory() as folder:
        page = refreshed(page, Path(folder))
    return REFERENCE.sub(lambda _: reference(), page)


if __name__ == "__main__":
    PAGE.write_text(made_again(PAGE.read_text()))
