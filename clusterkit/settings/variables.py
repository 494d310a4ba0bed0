"""The CLUSTERKIT_* variables that a node reads, with the entries of the CLUSTERKIT_CONFIG file as their defaults."""

import logging
import os
import re
from collections.abc import Callable, Mapping
from difflib import get_close_matches
from typing import Any

from clusterkit.errors import ConfigError
from clusterkit.settings.fields import FIELDS, VARIABLES, SettingsFile, read_file
from clusterkit.system.logs import warn_once

logger = logging.getLogger("clusterkit.node")

_PREFIX = "CLUSTERKIT_"
_IN_FILE = {  # the name of each entry of the file, and its variable
    **{name: name.upper() for name in ("address", "ring", "listen", "advertise", "database", "group")},
    **{name: name.upper().replace("-", "_") for name in ("state-dir", "cookie-file", "tls-cert", "tls-key", "tls-ca")},
    "seed": "SEEDS",
}
_SEPARATORS = {"seed": ",", "cookie-file": os.pathsep}
_PATHS = ("CONFIG", "COOKIE_FILE", "STATE_DIR", "TLS_CERT", "TLS_KEY", "TLS_CA")
_OF_OTHERS = (  # read by lower layers or by commands that connect to a node, or set for the tasks of an agent
    *("LOCAL_DIR", "ROLE", "HOST", "PORT", "INSTANCE", "CONTEXT", "TIMEOUT", "OUTPUT", "HTTP_TOKEN", "HTTP_TOKEN_FILE"),
    *("SLOW_HANDLER", "SLOW_LOCK", "SLOW_SUBSCRIBER", "SLOW_JOB", "WORKERS_URL", "AGENT", "WORKER", "TASK"),
)
KNOWN = frozenset(
    {*VARIABLES.values(), *(_PREFIX + name for name in (*_IN_FILE.values(), "COOKIE", "CONFIG", *_OF_OTHERS))}
)
# Kubernetes sets such variables for every service whose name begins with "clusterkit".
_OF_SERVICE = re.compile(r".*_(SERVICE_HOST|SERVICE_PORT(_.+)?|PORT_\d+_(TCP|UDP|SCTP)(_.+)?)")
_SERVICE_URL = re.compile(r"(tcp|udp|sctp)://.*")

entries_of_command: set[str] = set()
"""The entries of the file that the command of this process has read as its own options."""


def warn_of_settings(message: str) -> None:
    """Log a warning, unless this process has logged it before."""
    warn_once(logger, "%s", message)


def report_unknown(environ: Mapping[str, str]) -> None:
    """Warn about each path that ends with a blank, and each CLUSTERKIT_* variable that nothing reads.

    The blank is not removed, because there may be data at that path. An unknown value is not shown: it may be a secret.
    """
    for name in (_PREFIX + name for name in (*_PATHS, "LOCAL_DIR")):
        if (path := environ.get(name, "")).strip() and path != path.rstrip():
            warn_of_settings(f"{name} ends with a blank, so it names {path!r} and not {path.rstrip()!r}")
    for name in sorted(name for name in environ if name.upper().startswith(_PREFIX) and name not in KNOWN):
        is_of_service = _OF_SERVICE.fullmatch(name) or _SERVICE_URL.fullmatch(environ[name])
        if environ[name].strip() and not is_of_service and not name.startswith("CLUSTERKIT_TEST_"):
            known = [variable.removeprefix(_PREFIX) for variable in KNOWN]
            similar = get_close_matches(name.upper().removeprefix(_PREFIX), known, 1)
            remedy = (
                f"Did you mean {_PREFIX}{similar[0]}?" if similar else "docs/reference/settings.md lists the variables"
            )
            warn_of_settings(f"{name} is not used: there is no such setting. {remedy}")


class Variables:
    """Looks up variables by their name without the prefix. Raises `ConfigError` if the file cannot be read."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._found = {  # the value and its origin
            name.removeprefix(_PREFIX): (environ[name], name) for name in KNOWN if environ.get(name, "").strip()
        }
        self.file: SettingsFile | None = None
        """The fields of `Config` in the file."""
        if path := self.get("CONFIG"):
            entries = read_file(path, "CLUSTERKIT_CONFIG")
            fields = {name: entries.pop(name) for name in list(entries) if name.replace("-", "_") in FIELDS}
            self.file = SettingsFile(f"CLUSTERKIT_CONFIG {path}", fields)
            for name, value in entries.items():
                self._add_entry(name, value, f"{name} in {self.file.origin}")

    def _add_entry(self, name: str, value: Any, origin: str) -> None:
        if name in entries_of_command:
            return
        if name not in _IN_FILE:
            warn_of_settings(
                f"{origin} is not used: a node has no such setting. It is misspelt, or an option of a command"
            )
            return
        if name in _SEPARATORS:
            if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
                raise ConfigError(f"{origin} must be a list of strings")
            value = _SEPARATORS[name].join(value)
        if isinstance(value, bool) or not isinstance(value, str | int | float):
            raise ConfigError(f"{origin} must be a string")
        rival = {"cookie-file": "COOKIE", "address": "GROUP", "group": "ADDRESS"}.get(name, "")
        if value != "" and self.origin(rival) != _PREFIX + rival:  # the environment overrides the file
            self._found.setdefault(_IN_FILE[name], (str(value), origin))

    def origin(self, name: str) -> str:
        """Return where a value was set, for messages; empty if it is not set."""
        return self._found[name][1] if name in self._found else ""

    def get(self, name: str, check: Callable[[str], object] = str) -> str | None:
        """Return a value, or None if it is not set. A `ConfigError` from ``check`` gets the variable's name."""
        if name not in self._found:
            return None
        text, origin = self._found[name]
        text = text if name in (*_PATHS, "COOKIE") else text.strip()
        try:
            check(text)
        except ConfigError as error:
            raise type(error)(f"{origin}: {error}") from error.__cause__
        return text

    def reject(self, name: str, reason: str) -> None:
        """If a variable is set, report that it cannot apply, and treat it as unset from now on."""
        if name in self._found:
            warn_of_settings(f"{self._found.pop(name)[1]} is not used: {reason}")
