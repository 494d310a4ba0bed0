"""Make text from users and other nodes safe for logs and terminals."""

_JOINERS = "\u200c\u200d"  # invisible, but part of Persian and Indic words and of emoji
_SPACES = "\u00a0\u2009\u202f\u3000"  # no-break, thin and ideographic


def is_visible(char: str) -> bool:
    """Return whether a character may be written to a terminal or a log as it is."""
    return char.isprintable() or char in _JOINERS or char in _SPACES


def without_controls(text: str) -> str:
    """Replace each control character, including line breaks, by a question mark."""
    return text if text.isprintable() else "".join(char if is_visible(char) else "?" for char in text)


def one_line(text: str) -> str:
    r"""Fold a text into one line without control characters.

    >>> one_line("bad\n  thing\x1b[2J")
    'bad thing?[2J'
    """
    return without_controls(" ".join(text.split()))
