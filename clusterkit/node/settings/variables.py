"""The CLUSTERKIT_* variables that a node reads, with the entries of the CLUSTERKIT_CONFIG file as their defaults."""

import logging
import os
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any

from clusterkit.base.redaction import hides_variables
from clusterkit.base.system.logs import warn_once
from clusterkit.base.text import REMEDY
from clusterkit.config import REMOVED
from clusterkit.errors import ConfigError
from clusterkit.node.settings.fields import FIELDS, VARIABLES, SettingsFile, read_file
from clusterkit.node.settings.mistakes import check_text, meant_by

logger = logging.getLogger("clusterkit.node")

PREFIX = "CLUSTERKIT_"
_IN_FILE = {  # the name of each entry of the file, and its variable
    **{name: name.upper() for name in ("address", "ring", "listen", "advertise", "database", "group")},
    **{name: name.upper().replace("-", "_") for name in ("state-dir", "cookie-file", "tls-cert", "tls-key", "tls-ca")},
    "seed": "SEEDS",
}
_SEPARATORS = {"seed": ",", "cookie-file": os.pathsep}
PATHS = ("CONFIG", "COOKIE_FILE", "STATE_DIR", "TLS_CERT", "TLS_KEY", "TLS_CA")
_OPTIONS_IN_FILE = (  # the entries that only a command can use; the command and a program may share one file
    *("app", "join-timeout", "metrics", "data", "http", "http-name", "http-token-file", "node-listen", "tls"),
    *("max-bytes", "negative-ttl", "no-own", "stale-if-error", "ttl", "all-jobs", "burst", "concurrency", "log-level"),
    *("modules", "name", "only", "order", "queue", "reload"),
)
OF_NODES = frozenset(
    {*_IN_FILE.values(), "COOKIE", "CONFIG", "LOCAL_DIR", "ROLE"}
    | {variable.removeprefix(PREFIX) for variable in VARIABLES.values()}
)
_OF_OTHERS = (  # read by commands that connect to a node, or set for the tasks of an agent
    *("HOST", "PORT", "INSTANCE", "CONTEXT", "TIMEOUT", "OUTPUT", "HTTP_TOKEN", "HTTP_TOKEN_FILE"),
    *("SLOW_HANDLER", "SLOW_LOCK", "SLOW_SUBSCRIBER", "SLOW_JOB", "WORKERS_URL", "AGENT", "WORKER", "TASK"),
)
KNOWN = frozenset(PREFIX + name for name in (*OF_NODES, *_OF_OTHERS))
# Matches NAME=VALUE for what Kubernetes and Docker's links set if the name of a service begins with "clusterkit", and
# for what the tools for tests set.
_INJECTED = re.compile(
    r"\w*_(SERVICE_HOST=|SERVICE_PORT|PORT_\d+_(TCP|UDP|SCTP)|PORT=(tcp|udp|sctp)://|ENV_|NAME=/[\w.-]+/clusterkit)"
    r"|CLUSTERKIT_TEST_"
)

entries_of_command: set[str] = set()
"""The entries of the file that the command of this process has read as its own options."""


def warn_of_settings(message: str) -> None:
    """Log a warning, unless this process has logged it before."""
    warn_once(logger, "%s", message)


@hides_variables
def check_variables(environ: Mapping[str, str], needed: Collection[str]) -> None:
    """Raise `ConfigError` for a misspelt variable, and for a path with stray characters.

    ``needed`` has the names, without the prefix, of the settings that the caller takes from ``environ``. Any other
    unknown variable only gets a warning, because no setting is lost, and it may be the program's own.
    """
    for name in (*PATHS, "LOCAL_DIR"):
        if name in needed and (path := environ.get(PREFIX + name, "")).strip():
            check_text(PREFIX + name, path, path=path)

    for name in sorted(name for name in environ if name.upper().startswith(PREFIX) and name not in KNOWN):
        if environ[name].strip() and not _INJECTED.match(f"{name}={environ[name]}"):
            meant = meant_by(name[len(PREFIX) :], (*OF_NODES, *_OF_OTHERS))
            problem = f"{name} is not used: clusterkit has no such setting"
            if meant in needed and PREFIX + meant not in environ:
                raise ConfigError(
                    f"{problem}{REMEDY}rename it to {PREFIX}{meant}, or give a variable of your own another prefix"
                )
            warn_of_settings(problem)


def refuse_empty_database(environ: Mapping[str, str]) -> None:
    """Raise `ConfigError` if CLUSTERKIT_DATABASE is empty. Call it if nothing else has chosen a database, or none."""
    if not environ.get("CLUSTERKIT_DATABASE", "unset").strip():
        raise ConfigError(
            f"CLUSTERKIT_DATABASE is empty, so no database would keep the data{REMEDY}if its value comes from another"
            ' variable, such as DATABASE_URL, set that one. To use no database, unset it, or pass database=""'
        )


class Variables:
    """Looks up variables by their name without the prefix. Raises `ConfigError` if the file cannot be read."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._found = {  # the value and its origin
            name.removeprefix(PREFIX): (environ[name], name) for name in KNOWN if environ.get(name, "").strip()
        }
        for name in REMOVED:
            if environ.get(PREFIX + name.upper(), "").strip():
                self._add_entry(name, "", PREFIX + name.upper())  # which refuses it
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
        if problem := REMOVED.get(name.replace("-", "_")):
            raise ConfigError(f"{origin} {problem}")
        if name in _OPTIONS_IN_FILE:
            warn_of_settings(f"{origin} is not used: it is an option of a command, and no setting of a node")
            return
        if name not in _IN_FILE:
            raise ConfigError(
                f"{origin}: unknown setting{REMEDY}the entries are {', '.join(_IN_FILE)}, and the fields of Config"
            )
        if name in _SEPARATORS:
            if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
                raise ConfigError(f"{origin} must be a list of strings")
            value = _SEPARATORS[name].join(value)
        if isinstance(value, bool) or not isinstance(value, (str, int, float)):
            raise ConfigError(f"{origin} must be a string")
        rival = {"cookie-file": "COOKIE", "address": "GROUP", "group": "ADDRESS"}.get(name, "")
        if value != "" and self.origin(rival) != PREFIX + rival:  # the environment overrides the file
            self._found.setdefault(_IN_FILE[name], (str(value), origin))

    def origin(self, name: str) -> str:
        """Return where a value was set, for messages; empty if it is not set."""
        return self._found.get(name, ("", ""))[1]

    def get(self, name: str, check: Callable[[str], object] = str) -> str | None:
        """Return the value of the variable ``name``, or None if it is not set.

        ``check`` is called to validate the value. If it raises `ConfigError`, the value's origin is added to the
        message.
        """
        if name not in self._found:
            return None
        text, origin = self._found[name]
        text = text if name in (*PATHS, "COOKIE") else text.strip()
        try:
            check(text)
        except ConfigError as error:
            raise type(error)(f"{origin}: {error}") from error.__cause__
        return text

    def reject(self, name: str, reason: str) -> None:
        """If a variable is set, report that it cannot apply, and treat it as unset from now on."""
        if name in self._found:
            warn_of_settings(f"{self._found.pop(name)[1]} is not used: {reason}")
