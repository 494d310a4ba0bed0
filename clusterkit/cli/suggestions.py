"""Suggest commands for the names that other tools use: ``members`` for ``ls``, ``monitor`` for ``logs``."""

from difflib import get_close_matches

import click

_MEANINGS: dict[str, str] = {
    "ls list peers who cluster": "members ls stats",
    "ps processes servers": "actors",
    "status state health healthcheck info": "status check stats show",
    "kill stop shutdown quit exit down": "leave remove",
    "rm delete del kick evict forget": "remove rm invalidate",
    "clear purge flush expire": "invalidate",
    "add create new": "insert add",
    "set weigh": "update weight",
    "connect merge": "meet join",
    "run up serve launch node": "start",
    "logs log events watch tail follow": "monitor",
    "send emit tell": "cast",
    "ask request invoke rpc": "call",
    "repl console prompt interactive": "shell",
    "genkey cookie secret init": "keygen",
    "settings env configuration": "config",
    "profile profiles switch select": "context use",
    "diagnose verify test": "doctor",
    "owner lookup hash": "ring owner",
    "fetch read cat view": "get show",
    "about": "version",
}
_WORDS = {word: commands.split() for words, commands in _MEANINGS.items() for word in words.split()}
_MAX_SUGGESTIONS = 2


class NoCommand(click.UsageError):
    """A group was given no command. The message is its help."""

    def __init__(self, context: click.Context) -> None:
        super().__init__(context.get_help(), context)


class SuggestingGroup(click.Group):
    """A group that suggests commands for an unknown name, first by meaning and then by spelling."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Raise `NoCommand` without arguments. click 8.1 would print the help and report success."""
        if not args and self.no_args_is_help and not ctx.resilient_parsing:
            raise NoCommand(ctx)
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find the command; raises `click.UsageError` with suggestions."""
        name = args[0]
        meant = [command for command in _WORDS.get(name.lower(), ()) if command in self.commands][:_MAX_SUGGESTIONS]
        meant = meant or get_close_matches(name, self.commands, _MAX_SUGGESTIONS)
        if name not in self.commands and meant and not name.startswith("-") and not ctx.resilient_parsing:
            ctx.fail(f"No such command {name!r}. Did you mean {' or '.join(map(repr, meant))}?")
        return super().resolve_command(ctx, args)
