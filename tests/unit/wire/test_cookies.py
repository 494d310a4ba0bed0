"""A cookie gives the same key however its file was saved, and still matches members of earlier releases."""

import pytest

from clusterkit.core.wire.cookies import forms, keys_to_dial_with, plain
from clusterkit.core.wire.proof import prepare_cookies

TEXT = "0123456789abcdef-ö"


@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\r", " \r\n", "\n\n", "\t\n"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16-le", "utf-16-be"])
def test_a_text_gives_one_key_however_it_was_saved(encoding: str, end: str) -> None:
    mark = "\ufeff" if encoding.startswith("utf-16") else ""
    saved = (mark + TEXT + end).encode(encoding)
    assert plain(saved) == TEXT.encode()
    assert prepare_cookies(saved)[0] == prepare_cookies(TEXT)[0]


def test_utf16_big_endian_cookie_with_a_stripped_last_byte_is_decoded() -> None:
    assert plain(("\ufeff" + TEXT + "\n").encode("utf-16-be").removesuffix(b"\n")) == TEXT.encode()


def test_the_bytes_as_they_were_given_are_accepted_too() -> None:
    assert forms(b" 0123456789abcdef \n") == (b" 0123456789abcdef", b" 0123456789abcdef \n")
    assert forms(b"0123456789abcdef") == (b"0123456789abcdef",)


@pytest.mark.parametrize("cookie", [b"\xff\xfe" + b"\x00\xd8" * 8, b"\x00\xff" * 8, b"\xfe\xff" + b"\xdc\x00" * 8])
def test_random_bytes_that_look_like_utf16_stay_as_they_are(cookie: bytes) -> None:
    assert forms(cookie) == (cookie,)


def test_a_cookie_that_is_long_enough_only_with_its_line_end_is_still_accepted() -> None:
    assert forms(b"0123456789abcde\n") == (b"0123456789abcde\n",)


def test_only_forms_of_the_first_cookie_are_dialled_with() -> None:
    keys = prepare_cookies([TEXT + "\n", "another cookie, 1 ", "a third cookie, 2"])
    assert len(keys) == 5
    assert keys_to_dial_with(keys) == keys[:2] == (*prepare_cookies(TEXT), keys[1])
    assert keys_to_dial_with(tuple(keys)) == keys[:1]
