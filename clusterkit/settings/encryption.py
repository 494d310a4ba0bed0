"""Reads only the setting ``Config.encryption``, for tools that take no other field of `Config` from the environment."""

import logging
from collections.abc import Mapping
from pathlib import Path

from clusterkit.config import Config
from clusterkit.errors import ConfigError
from clusterkit.system.logs import warn_once

logger = logging.getLogger("clusterkit.node")

VARIABLE = "CLUSTERKIT_ENCRYPTION"


def find_encryption(environ: Mapping[str, str]) -> str:
    """Return CLUSTERKIT_ENCRYPTION, or else the entry in the CLUSTERKIT_CONFIG file.

    Raises `ConfigError` for an invalid value.
    """
    value, path = environ.get(VARIABLE, "").strip(), environ.get("CLUSTERKIT_CONFIG", "")
    if not value and not path.strip():
        return ""
    from clusterkit.settings.fields import SettingsFile, read_config, read_file  # noqa: PLC0415 - for a quick start

    entries = {}
    try:
        for name, entry in ({} if value else read_file(path, "CLUSTERKIT_CONFIG")).items():
            if name == "encryption":
                entries[name] = entry
            elif name == "timers" and isinstance(entry, dict) and "encryption" in entry:
                entries[name] = entry  # the line was appended below this table, which `read_config` refuses
    except ConfigError as error:
        if _mentions_encryption(Path(path)):
            raise
        # The tools of earlier releases work with such a file, so these must too.
        warn_once(logger, "continuing without the file's setting of encryption, if it has one: %s", str(error))
    file = SettingsFile(f"CLUSTERKIT_CONFIG {path}", entries)
    return read_config(file, {VARIABLE: value}, {}, base=Config(), defaults={}).encryption


def _mentions_encryption(path: Path) -> bool:
    try:
        return path.is_file() and b"encryption" in path.read_bytes()
    except OSError:
        return False
