"""Make text from other nodes safe for logs and terminals."""


def one_line(text: str) -> str:
    r"""Fold a text into one line without control characters.

    >>> one_line("bad\n  thing\x1b[2J")
    'bad thing?[2J'
    """
    return "".join(char if char.isprintable() else "?" for char in " ".join(text.split()))
