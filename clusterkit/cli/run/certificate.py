"""Check a certificate without a connection: its signature, its dates and its names."""

import ssl
from datetime import UTC, datetime
from typing import Any, Literal

from clusterkit.core.transport.tls import TLS, accepted_certificate

# warn in the last tenth of its lifetime or the last month, whichever is shorter
_LAST_TENTH, _LAST_MONTH = 0.1, 30 * 86_400.0
_HINT = "have a new one issued"


def check_certificate(
    tls: TLS, certificate: str, key: str, now: float
) -> tuple[Literal["ok", "warn", "fail"], str, str]:
    """Check a certificate at Unix time ``now``; return state, text and hint."""
    try:
        fields = _accepted_by(tls.server, certificate, key)
    except ssl.SSLCertVerificationError as error:
        return "fail", f"{certificate}: {error.verify_message}", f"{_HINT}, or correct --tls-ca"
    except ssl.SSLError as error:
        return "fail", f"{certificate}: {error.reason or error}", _HINT
    begin, end = (ssl.cert_time_to_seconds(fields[which]) for which in ("notBefore", "notAfter"))
    names = ", ".join(name for kind, name in fields.get("subjectAltName", ()) if kind == "DNS")
    until = datetime.fromtimestamp(end, UTC).strftime("%Y-%m-%d %H:%M UTC")
    text = f"{certificate} is valid until {until}, for {names or 'no name: enough for a client, not for a node'}"
    if end - now < min((end - begin) * _LAST_TENTH, _LAST_MONTH):
        return "warn", text, f"it expires soon: {_HINT}"
    return "ok", text, ""


def _accepted_by(server: ssl.SSLContext, certificate: str, key: str) -> dict[str, Any]:
    """Do a TLS handshake in memory; return the fields of the certificate. Raises `ssl.SSLError` if it is rejected."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE  # only the server side verifies
    client.load_cert_chain(certificate, key)
    return accepted_certificate(server, client)
