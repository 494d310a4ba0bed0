"""TLS for connections to servers that are not nodes, whose certificates name a host."""

import os
import ssl
from pathlib import Path

from clusterkit.errors import ConfigError


def client_context(setting: str, ca: str, cert: str, key: str, public: ssl.SSLContext | None = None) -> ssl.SSLContext:
    """Return a TLS client context from the files of the settings ``<setting>_ca``, ``_cert`` and ``_key``.

    Each of the three paths may be empty. ``public`` is a context with public CAs; the system's CAs, including
    SSL_CERT_FILE, are added to it. Without ``public``, only ``ca`` is trusted. Raises `ConfigError`.
    """
    context = public or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if public is not None:
        context.load_default_certs()
    try:
        if ca:
            context.load_verify_locations(ca)
    except OSError as error:
        raise ConfigError(f"cannot read {setting}_ca {ca!r}: {error.strerror or error}") from error
    try:
        if cert:
            context.load_cert_chain(cert, key or None, password="")  # never ask on a terminal
    except OSError as error:
        raise ConfigError(
            f"cannot read {setting}_cert {cert!r} with {setting}_key {key!r}: {error.strerror or error};"
            " they must be a PEM certificate and its unencrypted key"
        ) from error
    return context


def system_certificates() -> str | None:
    """Return the file with the authorities that this machine trusts, if it has one. SSL_CERT_FILE overrides it."""
    paths = ssl.get_default_verify_paths()
    bundle = Path(paths.openssl_capath, "ca-certificates.crt")
    return paths.cafile or (str(bundle) if bundle.is_file() and paths.openssl_cafile_env not in os.environ else None)
