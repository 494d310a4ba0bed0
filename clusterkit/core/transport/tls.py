"""TLS underneath the cookie handshake: its settings, and a TLS stream.

Both sides present a certificate and verify the other's. A node's certificate contains its name, which the other side
compares with the name authenticated by the cookie handshake. Without this check, any certificate holder could relay the
handshake and eavesdrop, because the handshake is not bound to the TLS channel (Python's ssl has no TLS 1.3 exporter).

The stream uses `ssl.SSLObject` instead of asyncio's TLS, which rejects a certificate without sending the alert that
gives the reason, does not count unsent bytes, and allocates 256 KiB even for unauthenticated connections.
"""

import os
import ssl
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from math import inf
from pathlib import Path
from typing import Any

from clusterkit.base.identity import format_host_port
from clusterkit.base.worker_names import is_worker_name
from clusterkit.core.transport.base import Stream
from clusterkit.core.transport.own_address import host_name
from clusterkit.core.transport.secret_files import FileVersions, exposed_mode
from clusterkit.errors import ConfigError

_CHUNK = 64 << 10  # bytes of ciphertext in one read
_FLIGHTS = 4  # the most that a TLS 1.3 handshake needs in each direction
_EXPIRED = 10  # OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED
TLS_VARIABLES = ("CLUSTERKIT_TLS_CERT", "CLUSTERKIT_TLS_KEY", "CLUSTERKIT_TLS_CA")


@dataclass(frozen=True)
class TLS:
    """The TLS settings of a node: one context for accepted connections, and one for dialled connections.

    Both must require a certificate (``verify_mode = CERT_REQUIRED``) and at least TLS 1.2. `from_files` creates
    suitable contexts for TLS 1.3. With ``verify_names``, the DNS names in the subjectAltName of a node's certificate
    must include the node's exact name or, for a worker of a group, the host name of its machine. A client that is not
    a node needs no name. The dialled host is checked only if ``client.check_hostname`` is on. Raises
    `ConfigError` for an unsuitable context.
    """

    server: ssl.SSLContext
    client: ssl.SSLContext
    verify_names: bool = True
    files: FileVersions | None = field(default=None, repr=False, compare=False)
    """The files that `from_files` has read. A node reloads them when they change."""

    def __post_init__(self) -> None:
        _check(self.server, "server", ssl.PROTOCOL_TLS_CLIENT)
        _check(self.client, "client", ssl.PROTOCOL_TLS_SERVER)

    @classmethod
    def from_files(
        cls, certificate: str | Path, key: str | Path, authority: str | Path, *, verify_names: bool = True
    ) -> "TLS":
        """Create both contexts from PEM files, for TLS 1.3 with certificates on both sides.

        ``certificate`` contains the node's own certificate first, then those of intermediate authorities. ``authority``
        contains one or more trusted authorities, roots or intermediate ones. ``key`` must be readable by its owner
        only, and have no passphrase. Raises `ConfigError`, which names the file.
        """
        files = FileVersions.of((certificate, key, authority))
        for path in (certificate, key, authority):
            _check_file(Path(path), secret=path is key)
        server, client = (
            _context(protocol, certificate, key, authority)
            for protocol in (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT)
        )
        return cls(server, client, verify_names, files)

    @cached_property
    def names(self) -> frozenset[str]:
        """The DNS names of this side's certificate; empty if this side's trusted authorities reject the certificate."""
        with suppress(ssl.SSLError, ValueError):  # ValueError: the client context wants a host name
            return _dns_names(accepted_certificate(self.server, self.client))
        return frozenset()

    def expiry(self) -> tuple[float, float] | None:
        """Return when this side's certificate and its trusted authority expire, as Unix times; infinite if unknown.

        Return None if a certificate in the chain has expired already.
        """
        try:
            own = accepted_certificate(self.server, self.client)
        except (ssl.SSLError, ValueError) as error:  # ValueError: the client context wants a host name
            return None if getattr(error, "verify_code", None) == _EXPIRED else (inf, inf)
        trusted = self.server.get_ca_certs()
        issuers = [authority for authority in trusted if authority["subject"] == own["issuer"]] or trusted
        ends = (ssl.cert_time_to_seconds(str(issuer["notAfter"])) for issuer in issuers)
        return ssl.cert_time_to_seconds(own["notAfter"]), max(ends, default=inf)

    def check_own(self, name: str, ring: str) -> None:
        """Raise `ConfigError` unless a peer with the same settings would accept the certificate for this node."""
        try:
            names = _dns_names(accepted_certificate(self.server, self.client))
        except ssl.SSLError as error:
            reason = getattr(error, "verify_message", None) or error.reason or error
            raise ConfigError(f"TLS: this node's own certificate is not accepted ({reason})") from error
        if self.verify_names and not covers(names, name, ring, names):
            raise ConfigError(f"TLS: the certificate is for {', '.join(sorted(names)) or 'no name'}, not for {name!r}")


def accepted_certificate(server: ssl.SSLContext, client: ssl.SSLContext) -> dict[str, Any]:
    """Do a handshake in memory, and return the client's certificate. Raises `ssl.SSLError` if a side rejects it."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client_side, server_side = client.wrap_bio(back, there), server.wrap_bio(there, back, server_side=True)
    for _ in range(_FLIGHTS):
        for side in (client_side, server_side):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    return dict(server_side.getpeercert() or {})


def _dns_names(certificate: Mapping[str, Any]) -> frozenset[str]:
    return frozenset(name for kind, name in certificate.get("subjectAltName", ()) if kind == "DNS")


def find_tls(environ: Mapping[str, str]) -> TLS | None:
    """Read the files that `TLS_VARIABLES` name; None if none is set. Raises `ConfigError`."""
    missing = [name for name in TLS_VARIABLES if not environ.get(name)]
    if len(missing) == len(TLS_VARIABLES):
        return None
    if missing:
        raise ConfigError(f"TLS needs a certificate, its private key and a CA certificate: set {' and '.join(missing)}")
    try:
        return TLS.from_files(*(environ[name] for name in TLS_VARIABLES))
    except ConfigError as error:
        raise ConfigError(f"{error}; check {', '.join(TLS_VARIABLES)}") from error.__cause__


def _context(protocol: int, certificate: str | Path, key: str | Path, authority: str | Path) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # a node keeps its name on any host
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate authority may be trusted without its root
    _load_own(context, certificate, key)
    _load_authority(context, authority)
    return context


def _check(context: ssl.SSLContext, which: str, wrong: int) -> None:
    if not isinstance(context, ssl.SSLContext):
        raise ConfigError(f"TLS: {which} must be an ssl.SSLContext, not {type(context).__name__}")
    if context.protocol == wrong:
        raise ConfigError(f"TLS: the {which} context is made for the other side: use ssl.PROTOCOL_TLS_{which.upper()}")
    if context.verify_mode != ssl.CERT_REQUIRED:
        raise ConfigError(
            f"TLS: the {which} context does not require a certificate: set {which}.verify_mode = ssl.CERT_REQUIRED"
        )
    if context.minimum_version < ssl.TLSVersion.TLSv1_2:
        raise ConfigError(
            f"TLS: the {which} context allows versions below 1.2: "
            f"set {which}.minimum_version = ssl.TLSVersion.TLSv1_3 (or TLSv1_2)"
        )


def _check_file(path: Path, *, secret: bool) -> None:
    what = "private key" if secret else "file"
    try:
        with path.open("rb") as file:
            mode = exposed_mode(path, os.fstat(file.fileno())) if secret else ""
            file.read(1)
    except OSError as error:
        raise ConfigError(f"TLS: cannot read the {what} {path}: {error.strerror or error}") from error
    if mode:
        raise ConfigError(f"TLS: others may read or write the private key {path} (mode {mode}): chmod 600 {path}")


def _load_own(context: ssl.SSLContext, certificate: str | Path, key: str | Path) -> None:
    def ask() -> str:
        raise ConfigError(f"TLS: the private key {key} has a passphrase: use a key without one")

    try:
        context.load_cert_chain(certificate, key, password=ask)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise ConfigError(f"TLS: the private key {key} does not match the certificate {certificate}") from error
        raise ConfigError(
            f"TLS: {certificate} and {key} are not a valid PEM certificate and key ({error.reason or error})"
        ) from error


def _load_authority(context: ssl.SSLContext, authority: str | Path) -> None:
    try:
        context.load_verify_locations(authority)
    except ssl.SSLError as error:
        raise ConfigError(
            f"TLS: {authority} contains no PEM certificate of an authority ({error.reason or error})"
        ) from error


class TlsStream:
    """A `clusterkit.core.transport.base.Stream` with TLS over another stream.

    ``dialled`` is the host and the port that were dialled; None for an accepted connection.
    """

    _tls: ssl.SSLObject

    def __init__(self, below: Stream, tls: TLS, dialled: tuple[str, int] | None = None) -> None:
        self.remote = below.remote
        self.names: frozenset[str] | None = None
        """The DNS names in the other end's certificate; None if they are not checked."""
        self._below = below
        self._given = tls
        self._host = None if dialled is None else dialled[0]
        self._where = below.remote if dialled is None else format_host_port(*dialled)  # the peer, for errors
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()  # encrypted bytes from and for the peer
        self._secured = False  # the TLS handshake has completed
        self._closed = False

    @property
    def unsent(self) -> int:
        """The number of encrypted bytes that the stream below has not sent."""
        return self._below.unsent

    async def established(self) -> None:
        """Do the TLS handshake, once; if it fails, the stream is aborted."""
        if self._secured:
            return
        try:
            await self._below.established()
            await self._shake_hands()
        except BaseException as error:
            self.abort()
            if isinstance(error, OSError):
                raise self._failure(error) from error
            raise
        self._secured = True
        if self._given.verify_names:
            self.names = _dns_names(self._tls.getpeercert() or {})

    async def proven(self) -> None:
        """Let the stream below read ahead."""
        await self._below.proven()

    async def _shake_hands(self) -> None:
        host, ways = self._host, (self._incoming, self._outgoing)
        if host is None:
            self._tls = self._given.server.wrap_bio(*ways, server_side=True)
        else:
            self._tls = self._given.client.wrap_bio(*ways, server_hostname=host)
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                self._push()
                await self._pull()
            except ssl.SSLError:
                self._push()  # sends the alert with the reason
                raise
            else:
                self._push()
                return

    async def read(self, size: int) -> bytes:
        """Return at least one byte, or ``b""`` at the end of the stream, with or without a close_notify.

        Raises `ssl.SSLError` for a TLS alert.
        """
        while True:
            data = self._decrypt(size)
            if data is not None:
                return data
            await self._pull()

    def _decrypt(self, size: int) -> bytes | None:
        """Return decrypted bytes; ``b""`` at the end of the stream, None if more ciphertext is needed."""
        parts = []
        try:
            while size > 0 and (part := self._tls.read(size)):
                parts.append(part)
                size -= len(part)
        except ssl.SSLWantReadError:
            if not parts:
                return None
        except ssl.SSLZeroReturnError, ssl.SSLEOFError:
            pass
        except ssl.SSLError as error:
            if not parts:
                raise self._failure(error) from error
        finally:
            self._push()  # TLS may have its own reply to send
        return b"".join(parts)

    def write(self, data: bytes) -> None:
        """Encrypt the bytes, and write them to the stream below."""
        if self._closed:
            return
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[self._tls.write(rest) :]
        except ssl.SSLError:  # the connection is lost, or asks for a TLS 1.2 renegotiation, which is not allowed
            self.abort()
            return
        self._push()

    async def drain(self) -> None:
        """Wait for the stream below."""
        await self._below.drain()

    def abort(self) -> None:
        """Abort the stream below."""
        self._closed = True
        self._below.abort()

    async def aclose(self) -> None:
        """Send close_notify and close the stream below, without waiting for the other end's close_notify."""
        if self._secured and not self._closed:
            self._closed = True
            with suppress(ssl.SSLError):  # raised because the other end has not announced its end
                self._tls.unwrap()
            self._push()
        await self._below.aclose()

    async def _pull(self) -> None:
        if data := await self._below.read(_CHUNK):
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    def _push(self) -> None:
        if self._outgoing.pending:
            self._below.write(self._outgoing.read())

    def _failure(self, error: OSError) -> ssl.SSLError:
        """Return the error with a readable message."""
        return ssl.SSLError(ssl.SSL_ERROR_SSL, f"TLS with {self._where} failed: {_reason(error)}")


def _reason(error: OSError) -> str:
    reason = getattr(error, "reason", None) or ""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not accepted ({error.verify_message})"
    if "ALERT" in reason:
        return f"it refused this side ({reason.partition('ALERT_')[2].replace('_', ' ').lower()})"
    if isinstance(error, (ssl.SSLEOFError, ssl.SSLZeroReturnError, ConnectionResetError, BrokenPipeError)):
        return "it closed the connection; does it use TLS?"
    if isinstance(error, ssl.SSLError):
        return f"{reason.replace('_', ' ').lower() or error}; does it use TLS, and this version?"
    return str(error)


def covers(names: frozenset[str], name: str, ring: str, own: frozenset[str] = frozenset()) -> bool:
    """Return whether a certificate with the DNS ``names`` is valid for a node. ``own`` are the checking side's names.

    A certificate is valid for each of its DNS names. It is also valid for the workers of a group on the machine that a
    DNS name refers to: in ring ``shop``, a certificate for ``web1.example`` covers shop-web1-1, shop-web1-2 and so on.
    The group must be the ring, because otherwise a machine ``db`` could pose as the machine ``web-db`` of group
    ``shop`` by naming its group ``shop-web``.

    The workers of a group on a single machine are called shop-1, shop-2 and so on. They need a certificate for this
    machine, or a certificate with the same names as the checking node's certificate.

    >>> [covers(frozenset({"web1.example"}), name, "shop") for name in ("shop-web1-3", "shop-web2-3", "shop-web1-2-3")]
    [True, False, False]
    """
    if name in names or not ring:
        return name in names
    machines = {machine for dns_name in names if (machine := dns_name.partition(".")[0])}
    if is_worker_name(name, ring, ""):
        return host_name().partition(".")[0] in machines or (bool(names) and names == own)
    return any(is_worker_name(name, ring, machine) for machine in machines)
