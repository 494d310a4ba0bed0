"""Sizes, durations and choices as people type them, in every option that takes one."""

import click
import pytest

from clusterkit.cli.ask.duration import DurationRange, Minutes
from clusterkit.cli.commands.cache import Size
from clusterkit.cli.main import cli, run
from clusterkit.cli.table import TABLE, load


def parameters(command):
    yield from command.params
    for subcommand in getattr(command, "commands", {}).values():
        yield from parameters(subcommand)


def test_every_option_takes_units_and_any_case():
    for option in [*cli.params, *(option for name in TABLE for option in parameters(load(name)))]:
        if option.metavar in {"SECONDS", "MINUTES"}:
            assert isinstance(option.type, DurationRange), option.name
        if option.metavar == "BYTES":
            assert isinstance(option.type, Size), option.name
        if isinstance(option.type, click.Choice):
            assert not option.type.case_sensitive, option.name


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (Size(1), "1_000", 1000),
        (Size(1), "64MB", 64_000_000),
        (Size(1), "64 mib", 64 << 20),
        (Size(1), "1.5G", 1_500_000_000),
        (Size(1), "512Ki", 512 << 10),
        (Size(1), "10 bytes", 10),
        (DurationRange(0), "1 Hour 30 minutes", 5400),
        (DurationRange(0), "2w", 14 * 86_400),
        (Minutes(0), "10", 10),
        (Minutes(0), "1h", 60),
        (Minutes(0), "30s", 0.5),
    ],
)
def test_sizes_and_durations_are_parsed_with_units(kind, text, value):
    assert kind.convert(text, None, None) == value


@pytest.mark.parametrize("text", ["", "MB", "1,5MB", "1.000", "64XB", "-1k", "0.0001k"])
def test_a_wrong_or_ambiguous_size_is_refused(text):
    with pytest.raises(click.BadParameter):
        Size(1).convert(text, None, None)


@pytest.mark.parametrize("host", ["http://db.example", "db.example:7022", "one,two"])
def test_a_host_option_with_more_than_a_host_is_wrong_usage(host, monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("CLUSTERKIT_COOKIE", "a cookie of enough bytes")
    assert run(["-o", "JSON", "-H", host, "ping"])[0] == 2
    assert "-H HOST -p PORT" in capsys.readouterr().out
