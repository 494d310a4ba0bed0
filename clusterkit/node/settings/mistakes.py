"""Refuses values that are well-formed, but cannot be what their author meant.

Most of these mistakes come from environment files. Docker's ``--env-file`` keeps quotes, systemd keeps a comment after
a value, and neither expands ``$(...)``.

Rules:

- Nothing is corrected, because a cluster may depend on the value as it is. Each error leaves a way to keep that value:
  a path is accepted if it exists, and the content of a cookie file is never judged.
- No secret is quoted, or looked up as a path. Audit logs and network file systems would then see every real secret.
"""

import os
import re
from collections.abc import Iterable
from difflib import SequenceMatcher, get_close_matches
from urllib.parse import unquote

from clusterkit.base.redaction import hides_variables
from clusterkit.base.text import REMEDY
from clusterkit.errors import ConfigError

_STRAY = re.compile(
    r"""
    (^|,)[\s\[]*(["']).*\2[\s\]]*(,|$)  # quotes around the value, or around an item of a list
    | \s\#(?!\d) | \.\w+\s+\#  # a comment, but not the folder "Project #2"
    | ^\s | \s$
    | (^|/)\$ | \$[({]
    """,
    re.VERBOSE,
)
# Random text must not match. Base64 may begin with "/etc/", and a SECRET_KEY of Django may look like "$(...)".
_REFERENCE = re.compile(
    r"""
    (~|\.\.?|/Users|/home)/[\w ./@-]+  # ~/.config/shop/cookie
    | /[a-z]{3,}/[\w/]*[._ -][\w ./@-]*  # /etc/Shop/Key.txt, with a character that base64 lacks
    | /[\w./-]*([Cc]ookie|[Ss]ecret)[\w./-]*  # /run/secrets/Shop2
    | /?[a-z\d_.-]+((/[a-z\d_.-]+)+|\.cookie)  # /etc/shop/key, secrets/cookie, shop.cookie
    | \$(\(([\w./-]+([ ].+)?|<.+)\) | \{\w+([:?-].*)?\} | [A-Z_][A-Z_\d]* | [a-z_]+)  # $(cat FILE), ${KEY}, $KEY
      (/[\w./-]+)?  # $HOME/key
    | `[\w./-]+[ ].+` | \$?\{\{[\w .|-]+\}\}  # `cat FILE`, and the {{ variable }} of a template
    """,
    re.VERBOSE,
)
_AROUND_REFERENCE = re.compile(r"^file://|\s+#.*|:/.*")  # a URL's scheme, a comment, or further paths of a list
_SUFFIX = re.compile(r"_(URL|URI|DSN|PATH|FILE|DIR|NAME|ID)$")
_SYNONYMS = {"DB": "DATABASE", "COOKY": "COOKIE", "COOKIE_PATH": "COOKIE_FILE", "STATE": "STATE_DIR"}
_SIMILAR = 0.8  # difflib's ratio for one wrong letter in five
_SIMILAR_START = 0.7  # and for one in four


def meant_by(name: str, known: Iterable[str]) -> str:
    """Return the name among ``known`` of which ``name`` is a misspelling, or ``""``.

    >>> [meant_by(name, ["database", "seeds"]) for name in ("DB_URL", "databse", "seed", "debug")]
    ['database', 'database', 'seeds', '']
    """
    names = {candidate.upper(): candidate for candidate in known}
    for form in (name.upper(), _SUFFIX.sub("", name.upper())):
        for similar in get_close_matches(_SYNONYMS.get(form, form), names, 1, _SIMILAR):
            # A common last word, such as TIMEOUT, makes any two names similar.
            (first, _, last), (other_first, _, other_last) = form.rpartition("_"), similar.rpartition("_")
            if last != other_last or SequenceMatcher(None, first, other_first).ratio() >= _SIMILAR_START:
                return names[similar]
    return ""


def check_text(origin: str, value: str, *, path: str = "") -> None:
    """Raise `ConfigError` if ``value`` has stray characters, unless it names a ``path`` that exists."""
    if _STRAY.search(value) and not os.path.lexists(path):
        raise ConfigError(
            f"{origin} has quotes, blanks, a comment or an unexpanded variable as a part of {value!r}{REMEDY}"
            "write only the value itself, and put a comment on its own line. A path that exists is accepted"
        )


@hides_variables
def check_database(origin: str, url: str | None) -> None:
    """Raise `ConfigError` if stray characters in a SQLite URL would become part of the name of a new file."""
    if found := re.fullmatch(r"(?i)sqlite[\w+]*:///(.+)", (url or "").strip()):
        check_text(origin, found[1], path=unquote(found[1]))


@hides_variables
def is_reference(secret: str) -> bool:
    """Return whether the text of a secret looks like a path or a shell expression, and so can be guessed."""
    return bool(_REFERENCE.fullmatch(_AROUND_REFERENCE.sub("", secret.strip()).strip("\"'")))


@hides_variables
def check_cookies(origin: str, cookies: object) -> None:
    """Raise `ConfigError` if a cookie, or one in a list, is a `str` that looks like a path or a shell expression.

    Bytes are not judged, because the content of a file is passed on as bytes.
    """
    for cookie in cookies if isinstance(cookies, (list, tuple)) else [cookies]:
        if isinstance(cookie, str) and is_reference(cookie):
            raise ConfigError(
                f"{origin} looks like a path or an unexpanded variable, but that text itself would be the secret, and"
                f" can be guessed{REMEDY}name the file with CLUSTERKIT_COOKIE_FILE or cookie=Path(...) instead. If a"
                " cluster already runs with this cookie, write that text into a file of mode 0600, name that file, and"
                " then change the cookie as docs/evaluation/security.md describes"
            )
