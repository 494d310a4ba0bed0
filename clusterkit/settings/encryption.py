"""``Config.encryption`` for the tools that take no other field of `Config` from the environment or its file."""

import logging
from collections.abc import Mapping

from clusterkit.config import Config
from clusterkit.errors import ConfigError
from clusterkit.system.logs import warn_once

logger = logging.getLogger("clusterkit.node")

VARIABLE = "CLUSTERKIT_ENCRYPTION"


def find_encryption(environ: Mapping[str, str]) -> str:
    """Return the value of the variable, or else of the CLUSTERKIT_CONFIG file. Raises `ConfigError` for a wrong one."""
    value, path = environ.get(VARIABLE, "").strip(), environ.get("CLUSTERKIT_CONFIG", "")
    if not value and not path.strip():
        return ""
    from clusterkit.settings.fields import SettingsFile, read_config, read_file  # noqa: PLC0415 - for a quick start

    file = None
    if not value:
        try:
            entries = read_file(path, "CLUSTERKIT_CONFIG")
        except ConfigError as error:  # not raised, because the tools of earlier releases work with such a file
            warn_once(logger, "encryption is not required, even if the file says so: %s", str(error))
            return ""
        file = SettingsFile(f"CLUSTERKIT_CONFIG {path}", {"encryption": entries.get("encryption", "")})
    return read_config(file, {VARIABLE: value}, {}, base=Config(), defaults={}).encryption
