"""The TLS context that libpq's parameters describe, without its default files in ``~/.postgresql``."""

import os
import ssl
from urllib.parse import parse_qsl

from clusterkit.base.redaction import Hidden, hides_variables

_VARIABLES = {
    "sslmode": "PGSSLMODE",
    "sslrootcert": "PGSSLROOTCERT",
    "sslcrl": "PGSSLCRL",
    "sslcert": "PGSSLCERT",
    "sslkey": "PGSSLKEY",
    "ssl_min_protocol_version": "PGSSLMINPROTOCOLVERSION",
    "ssl_max_protocol_version": "PGSSLMAXPROTOCOLVERSION",
}


@hides_variables
def tls_of(dsn: Hidden[str]) -> tuple[str, ssl.SSLContext]:
    """Return the ``sslmode`` of a DSN, and a TLS context with the DSN's settings. Raises `ValueError` and `OSError`."""
    # A parameter in the DSN overrides its environment variable.
    given = {key: os.environ.get(variable, "") for key, variable in _VARIABLES.items()}
    given |= parse_qsl(dsn.value.partition("?")[2])
    mode = given["sslmode"].replace("_", "-") or "prefer"

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = mode == "verify-full"
    context.set_alpn_protocols(["postgresql"])
    if given["sslrootcert"] and mode not in ("prefer", "allow", "disable"):
        context.load_verify_locations(given["sslrootcert"])
        if given["sslcrl"]:
            context.load_verify_locations(given["sslcrl"])
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    elif mode.startswith("verify-"):
        raise ValueError(f"sslmode={mode} needs a root certificate, and this user may not enter HOME: set sslrootcert")
    else:
        context.verify_mode = ssl.CERT_NONE

    if given["sslcert"] and mode != "disable":
        context.load_cert_chain(given["sslcert"], given["sslkey"] or None, given.get("sslpassword", ""))
    context.minimum_version = ssl.TLSVersion[(given["ssl_min_protocol_version"] or "TLSv1.2").replace(".", "_")]
    if given["ssl_max_protocol_version"]:
        context.maximum_version = ssl.TLSVersion[given["ssl_max_protocol_version"].replace(".", "_")]
    return mode, context
