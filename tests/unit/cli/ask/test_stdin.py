"""Standard input as Windows programs and other locales write it."""

import io

import pytest

from clusterkit.cli.ask.failure import Failure
from clusterkit.cli.ask.stdin import read_line, read_stdin
from clusterkit.cli.commands.actors import read_json


def pipe(monkeypatch, data, locale="utf-8"):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data), locale, errors="surrogateescape"))


@pytest.mark.parametrize("mark", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"])
@pytest.mark.parametrize("locale", ["utf-8", "ascii", "cp1252"])
def test_json_is_read_in_every_unicode_encoding(monkeypatch, mark, encoding, locale):
    pipe(monkeypatch, f'{mark}{{"name": "Zoë 李"}}\r\n'.encode(encoding), locale)
    assert read_json("-") == {"name": "Zoë 李"}


def test_an_argument_may_begin_with_a_byte_order_mark():
    assert read_json("\ufeff[1]") == [1]


@pytest.mark.parametrize("locale", ["utf-8", "latin-1"])
def test_non_unicode_input_is_refused(monkeypatch, locale):
    pipe(monkeypatch, b'"Zo\xeb"', locale)
    with pytest.raises(Failure, match="not text"):
        read_json("-")


def test_read_stdin_continues_after_read_line(monkeypatch):
    pipe(monkeypatch, "minsert -\r\na@h:1\r\n".encode("utf-16"))
    assert (read_line(), read_stdin(), read_line()) == ("minsert -\n", "a@h:1\n", "")


@pytest.mark.parametrize(("data", "cause"), [(b"", "stdin: it is empty"), (b"[1,\n2,]", "stdin: invalid JSON.*line 2")])
def test_invalid_json_on_stdin_is_not_blamed_on_the_shell(monkeypatch, data, cause):
    pipe(monkeypatch, data)
    with pytest.raises(Failure, match=cause):
        read_json("-")
