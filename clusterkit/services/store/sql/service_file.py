"""libpq's connection service file: https://www.postgresql.org/docs/current/libpq-pgservice.html."""

import os
from collections.abc import Mapping
from pathlib import Path

from clusterkit.errors import ConfigError

_SYSTEM_FOLDERS = (
    "/etc/postgresql-common",
    "/etc/sysconfig/pgsql",
    "/usr/local/pgsql/etc",
    "/etc",
)  # as libpq is built
_KNOWN = {"host", "port", "dbname", "user", "password", "passfile", "target_session_attrs", "krbsrvname", "gsslib"}
_KNOWN |= {"sslmode", "sslcert", "sslkey", "sslrootcert", "sslcrl", "sslpassword", "sslnegotiation"}
_KNOWN |= {"ssl_min_protocol_version", "ssl_max_protocol_version", "options"}


def service_files(environ: Mapping[str, str]) -> list[Path]:
    """Return the files in the order in which they are searched. The first is the user's."""
    own = environ.get("PGSERVICEFILE") or os.path.expanduser("~/.pg_service.conf")  # noqa: PTH111 - it never raises
    folders = [environ["PGSYSCONFDIR"]] if environ.get("PGSYSCONFDIR") else _SYSTEM_FOLDERS
    return [Path(own), *(Path(folder, "pg_service.conf") for folder in folders)]


def read_service(name: str, files: list[Path]) -> dict[str, str] | None:
    """Return the entries of a service that the driver can use, or None if no file defines it. Raises `ConfigError`."""
    for file in files:
        try:
            text = file.read_text(errors="replace")
        except FileNotFoundError, NotADirectoryError, PermissionError:
            continue
        except OSError as error:
            raise ConfigError(f"cannot read the service file {file}: {error.strerror}") from None
        if (entries := _section(name, text, file)) is not None:
            return entries
    return None


def _section(name: str, text: str, file: Path) -> dict[str, str] | None:
    lines = [line.strip() for line in text.splitlines()]
    start = next((number for number, line in enumerate(lines) if line.startswith(f"[{name}]")), None)
    if start is None:
        return None
    entries: dict[str, str] = {}
    for line in lines[start + 1 :]:
        if line.startswith("["):
            break
        key, _, value = map(str.strip, line.partition("="))
        if value:
            entries.setdefault(key, value)
        if key != key.lower() and key.lower() in {*_KNOWN, "hostaddr"}:  # using it could lead away from the data
            raise ConfigError(f"the key {key} of the service {name!r} in {file} is invalid: write {key.lower()}")
    if "hostaddr" in entries:
        entries.setdefault("host", entries["hostaddr"])
    return {key: value for key, value in entries.items() if key in _KNOWN}
