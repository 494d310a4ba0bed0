"""TOML as it comes from editors: byte-order marks, UTF-16, another encoding."""

import codecs

import pytest

from clusterkit.base.toml_text import parse_toml

TEXT = 'ring = "démo"\nseed = ["a:1"]\n'
FOUND = {"ring": "démo", "seed": ["a:1"]}


@pytest.mark.parametrize("mark", [b"", codecs.BOM_UTF8])
def test_a_byte_order_mark_and_windows_line_ends_change_nothing(mark: bytes) -> None:
    assert parse_toml(mark + TEXT.encode()) == parse_toml(mark + TEXT.replace("\n", "\r\n").encode()) == FOUND


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf16_with_a_byte_order_mark_is_read(encoding: str) -> None:
    assert parse_toml(("\ufeff" + TEXT).encode(encoding)) == FOUND


def test_another_encoding_is_refused_with_the_line() -> None:
    with pytest.raises(ValueError, match="line 2 .* save the file as UTF-8"):
        parse_toml(b'ring = "x"\nstate-dir = "d\xe9mo"')


@pytest.mark.parametrize("rest", [b"=" + b"[" * 50_000, (b".a" * 900 + b"={a") * 250 + b"=1" + b"}" * 250], ids=len)
def test_deep_nesting_is_refused(rest):
    with pytest.raises(ValueError, match="nested too deeply"):
        parse_toml(b"a" + rest)
