"""Finds settings that are valid, but probably not what their author meant. Nodes log them, and commands print them.

No such setting is refused or corrected: a cluster may depend on the value as it is, and have its data at that path.
Only the text is judged, and no secret is quoted.

Most of these mistakes come from environment files. Docker's ``--env-file`` keeps quotes, systemd keeps a comment after
a value, and neither expands ``$(...)``.
"""

import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import NamedTuple

from clusterkit.settings.variables import KNOWN, PATHS, PREFIX, warn_of_settings

# Kubernetes sets such variables for every service whose name begins with "clusterkit".
_OF_SERVICE = re.compile(r".*_(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT_\d+_(TCP|UDP|SCTP)(_.+)?)")
_SERVICE_URL = re.compile(r"(tcp|udp|sctp)://.*")

# The other variables refuse quotes, name files that are then missing, or are secrets.
_FREE_TEXT = ("VOTERS", "ZONE", "ETCD_USER", "ROLE", "STATE_DIR", "LOCAL_DIR")
_MOVE_DATA = ", and move any data that is at the former path"
_QUOTED = re.compile(r"""(^|,)[\s\[]*(["']).*\2[\s\]]*(,|$)""")
_COMMENT = re.compile(r"\s#\s|\.\w+\s+#")  # but not the folder "Project #2"
_REFERENCE = re.compile(
    r"""
    (~|\.\.?|/Users|/[a-z]{3,})/.*[^=]  # /run/secrets/cookie; random base64 may begin like that, but ends in "="
    | [a-z_.-]+((/[a-z_.-]+)+|\.cookie)  # secrets/cookie, shop.cookie
    | \$(\(.+\)|\{.+\}|[A-Z_]+)(/.+)? | `.+`  # $(cat FILE), ${COOKIE}, $HOME/cookie
    """,
    re.VERBOSE,
)


class Mistake(NamedTuple):
    """A doubtful setting, and what to do about it."""

    text: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.text}. {self.remedy}"


def report(mistakes: Iterator[Mistake]) -> None:
    """Log each mistake that this process has not logged before."""
    for mistake in mistakes:
        warn_of_settings(str(mistake))


def of_variables(environ: Mapping[str, str]) -> Iterator[Mistake]:
    """Find the variables that nothing reads, and values with stray blanks, quotes or comments."""
    for name in (PREFIX + name for name in (*PATHS, "LOCAL_DIR")):
        if (path := environ.get(name, "")).strip() and path != path.rstrip():
            text = f"{name} ends with a blank, so it names {path!r} and not {path.rstrip()!r}"
            yield Mistake(text, f"Remove the blank{_MOVE_DATA}")

    for name in (PREFIX + name for name in _FREE_TEXT):
        value, also = environ.get(name, ""), _MOVE_DATA if name.endswith("_DIR") else ""
        if _QUOTED.search(value):
            yield Mistake(
                f"{name} is {value!r}, and its quotes are part of the value", f"Write it without quotes{also}"
            )
        elif _COMMENT.search(value):
            text = f"{name} is {value!r}, and its comment is part of the value"
            yield Mistake(text, f"Put the comment on its own line{also}")

    for name in sorted(name for name in environ if name.upper().startswith(PREFIX) and name not in KNOWN):
        is_of_service = _OF_SERVICE.fullmatch(name) or _SERVICE_URL.fullmatch(environ[name])
        if environ[name].strip() and not is_of_service and not name.startswith("CLUSTERKIT_TEST_"):
            yield Mistake(f"{name} is not used: there is no such setting", _instead_of(name))


def _instead_of(name: str) -> str:
    known = [variable.removeprefix(PREFIX) for variable in KNOWN]
    if similar := get_close_matches(name.upper().removeprefix(PREFIX), known, 1):
        return f"Did you mean {PREFIX}{similar[0]}?"
    return "docs/reference/settings.md lists the variables"


def of_cookie(cookie: object, origin: str = "CLUSTERKIT_COOKIE") -> Iterator[Mistake]:
    """Yield a `Mistake` if the text of a cookie looks like a path or a shell expression.

    No file is looked up, because audit logs and network file systems would then see every real secret.
    """
    if isinstance(cookie, str) and _REFERENCE.fullmatch(cookie.strip().strip("\"'")):
        yield Mistake(
            f"{origin} looks like a path or a shell expression, but that text itself is the secret,"
            " so it can be guessed",
            "Name the file with CLUSTERKIT_COOKIE_FILE or cookie=Path(...) instead. That changes the cookie:"
            " docs/evaluation/security.md has the steps for a running cluster",
        )


def of_database(url: object, origin: str = "CLUSTERKIT_DATABASE") -> Iterator[Mistake]:
    """Yield a `Mistake` if a SQLite URL ends in a comment, which would become part of the file's name."""
    if isinstance(url, str) and url.strip().lower().startswith("sqlite") and _COMMENT.search(url):
        yield Mistake(
            f"{origin} is {url!r}, and its comment is part of the file's name",
            "Stop the members, rename the files that begin with that name, and move the comment to its own line."
            " If the name is right, write its # as %23",
        )


def of_environment(environ: Mapping[str, str]) -> Iterator[Mistake]:
    """Yield the mistakes in the environment variables that a command should report. The cookie is not checked."""
    yield from of_variables(environ)
    yield from of_database(environ.get("CLUSTERKIT_DATABASE"))
