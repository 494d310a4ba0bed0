"""Normalizes cookies, so that the same text gives the same key whether it comes from a file, a variable or a program.

Editors, shells and secret stores add line endings, spaces and byte-order marks, and PowerShell writes UTF-16. `plain`
undoes all of that.

A peer that is written from the wire protocol alone, such as the JavaScript client among the examples, uses the bytes as
given. A node therefore accepts that form too, and tries it when a peer refuses the plain form.
"""

from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Sequence
from contextlib import suppress
from typing import Self

MIN_COOKIE = 16


def plain(cookie: bytes) -> bytes:
    r"""Return the text of a cookie as UTF-8, without a byte-order mark and without blanks at its end.

    >>> plain(b"\xef\xbb\xbfsecret\r\n"), plain("\ufeffsecret\n".encode("utf-16-le"))
    (b'secret', b'secret')
    """
    for mark, encoding in ((BOM_UTF16_LE, "utf-16-le"), (BOM_UTF16_BE, "utf-16-be")):
        if cookie.startswith(mark):
            with suppress(UnicodeDecodeError):  # random bytes may begin like this too
                cookie = cookie[2 : len(cookie) & ~1].decode(encoding).encode()
    return cookie.removeprefix(BOM_UTF8).rstrip()


def forms(cookie: bytes) -> tuple[bytes, ...]:
    """Return the forms of a cookie that members may use: the plain form, then the bytes as given, if they differ.

    A plain form below the minimum length is left out.
    """
    text = plain(cookie)
    return (cookie,) if text == cookie or len(text) < MIN_COOKIE else (text, cookie)


class CookieKeys(tuple[bytes, ...]):  # noqa: SLOT001 - it has an attribute
    """The keys of all cookies that a node accepts. The first ``own`` keys belong to the cookie that it dials with."""

    own: int

    @classmethod
    def of(cls, cookies: Sequence[Sequence[bytes]]) -> Self:
        """Join the keys of several cookies; each cookie has a key for each of its forms."""
        keys = cls(key for cookie in cookies for key in cookie)
        keys.own = len(cookies[0])
        return keys


def keys_to_dial_with(keys: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return the keys to try, in this order, when dialling."""
    return keys[: keys.own] if isinstance(keys, CookieKeys) else keys[:1]
