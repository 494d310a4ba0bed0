"""A connection to an address of a name has exactly the TLS that the driver gives a connection to the name itself."""

import asyncio
import os
import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import product
from pathlib import Path
from urllib.parse import urlencode

import asyncpg
import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from clusterkit.core.redaction import Hidden
from clusterkit.store.sql.postgres.connections import _open, _open_at
from clusterkit.store.sql.postgres.names import Detour
from clusterkit.store.sql.url import parse_url
from tests.support.nodes import eventually
from tests.support.postgres import PASSWORD, run_postgres

pytestmark = pytest.mark.slow

DETOUR = Detour("localhost", "127.0.0.1")
MODES = ("", "disable", "allow", "prefer", "require", "verify-ca", "verify-full")
VARIABLES = {
    "sslmode": "PGSSLMODE",
    "sslrootcert": "PGSSLROOTCERT",
    "sslcrl": "PGSSLCRL",
    "sslcert": "PGSSLCERT",
    "sslkey": "PGSSLKEY",
    "ssl_min_protocol_version": "PGSSLMINPROTOCOLVERSION",
    "ssl_max_protocol_version": "PGSSLMAXPROTOCOLVERSION",
    "sslnegotiation": "PGSSLNEGOTIATION",
}
SERVERS = {  # the certificate, the line of pg_hba.conf, and further settings
    "right": ("right", "host all all all password", ""),
    "only the address": ("address", "host all all all password", ""),
    "another authority": ("foreign", "host all all all password", ""),
    "expired": ("expired", "host all all all password", ""),
    "no TLS": ("right", "host all all all password", "ssl = off"),
    "refuses TLS": ("right", "hostnossl all all all password", ""),
    "client certificate": ("right", "hostssl all all all password clientcert=verify-ca", ""),
    "TLS 1.2": ("right", "host all all all password", "ssl_max_protocol_version = 'TLSv1.2'"),
}


def revocation_list(ca, certificates):
    today, issuer = datetime.now(UTC), x509.load_pem_x509_certificate(ca.cert_pem.bytes()).subject
    builder = x509.CertificateRevocationListBuilder(issuer, today - timedelta(1), today + timedelta(1))
    for certificate in certificates:
        serial = x509.load_pem_x509_certificate(certificate.cert_chain_pems[0].bytes()).serial_number
        builder = builder.add_revoked_certificate(x509.RevokedCertificateBuilder(serial, today - timedelta(1)).build())
    key = serialization.load_pem_private_key(ca.private_key_pem.bytes(), None)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder, ca, other = tmp_path_factory.mktemp("tls"), trustme.CA(), trustme.CA()
    issued = {
        "right": ca.issue_cert("localhost"),
        "address": ca.issue_cert("127.0.0.1"),
        "foreign": other.issue_cert("localhost"),
        "expired": ca.issue_cert("localhost", not_after=datetime.now(UTC) - timedelta(1)),
        "client": ca.issue_cert("app"),
    }
    key = serialization.load_pem_private_key(issued["client"].private_key_pem.bytes(), None)
    encryption = serialization.BestAvailableEncryption(b"phrase")
    contents = {name: made.private_key_and_cert_chain_pem.bytes() for name, made in issued.items()} | {
        "ca": ca.cert_pem.bytes(),
        "other": other.cert_pem.bytes(),
        "revoked": revocation_list(ca, [issued["right"]]),
        "none revoked": revocation_list(ca, []),
        "cert": issued["client"].cert_chain_pems[0].bytes(),
        "key": issued["client"].private_key_pem.bytes(),
        "locked key": key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption),
    }
    for name, content in contents.items():
        (folder / name).write_bytes(content)
    return {name: folder / name for name in contents}


@pytest.fixture(scope="module")
def server(files):
    with run_postgres(certificate=files["right"].read_bytes()) as running:
        (running.folder / "ca.pem").write_bytes(files["ca"].read_bytes())
        with (running.folder / "data" / "postgresql.conf").open("a") as file:
            file.write("ssl_ca_file = '../ca.pem'\n")
        yield running


@pytest.fixture(autouse=True)
def _no_defaults(tmp_path, monkeypatch, files):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(files["ca"]))
    for variable in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(variable)


def restart_as(server, files, kind):
    certificate, rule, settings = SERVERS[kind]
    server.stop()
    (server.folder / "server.pem").write_bytes(files[certificate].read_bytes())
    (server.folder / "data" / "pg_hba.conf").write_text(f"local all all trust\n{rule}\n")
    (server.folder / "data" / "postgresql.auto.conf").write_text(f"{settings}\n")
    server.start()


def parameters(files):
    trusted = {"sslrootcert": files["ca"]}
    return [
        {},
        trusted,
        {"sslrootcert": files["other"]},
        {"sslrootcert": "system"},
        {"sslcrl": files["revoked"]},
        trusted | {"sslcrl": files["revoked"]},
        trusted | {"sslcrl": files["none revoked"]},
        trusted | {"sslcert": files["client"]},
        trusted | {"sslcert": files["cert"], "sslkey": files["key"]},
        trusted | {"sslcert": files["cert"], "sslkey": files["locked key"], "sslpassword": "phrase"},
        trusted | {"ssl_min_protocol_version": "TLSv1.3"},
        trusted | {"ssl_max_protocol_version": "TLSv1.2"},
        trusted | {"sslnegotiation": "direct"},
    ]


async def outcome(opening):
    """Return the server's view of a connection's TLS, or None if there is no connection."""
    with suppress(OSError, ValueError, asyncpg.PostgresError, asyncpg.InterfaceError):
        raw = await opening
        try:
            return tuple(
                await raw.fetchrow("SELECT ssl, version, client_dn FROM pg_stat_ssl WHERE pid = pg_backend_pid()")
            )
        finally:
            await raw.close()
    return None


async def compare(port, options, variables):
    """Return the outcomes by name and by address."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, str(value))
        dsn = Hidden(parse_url(f"postgresql://app:{PASSWORD}@localhost:{port}/postgres?{urlencode(options)}").dsns[0])
        return await outcome(_open(dsn)), await outcome(_open_at(dsn, DETOUR))


async def check_all(port, files, *, refuses_tls=False):
    """Check each mode with each set of parameters: in the URL, in variables, and in the URL against laxer variables."""
    lax = {"PGSSLMODE": "disable", "PGSSLROOTCERT": files["other"]}
    different, seen = [], set()
    for mode, given in product(MODES, parameters(files)):
        if given.get("sslrootcert") == "system" and mode not in ("", "verify-full"):
            continue  # the URL is refused
        if "sslnegotiation" in given and mode in MODES[:4]:
            continue  # the driver refuses this at once, so no attempt gets as far as a detour
        options = given | ({"sslmode": mode} if mode else {})
        variables = {VARIABLES[key]: value for key, value in options.items() if key in VARIABLES}
        ways = [(options, {}), ({key: options[key] for key in options.keys() - VARIABLES.keys()}, variables)]
        if mode and len(given) < 2:
            ways.append((options, lax))
        for way in ways:
            by_name, by_address = await compare(port, *way)
            seen.add(by_name)
            # After a refused login with TLS, only the driver's own connection tries again without it.
            is_refused = refuses_tls and mode in ("", "prefer") and by_address is None
            if by_name != by_address and not is_refused:
                different.append((way, by_name, by_address))
    assert different == []
    assert None in seen
    assert len(seen) > 1


@pytest.mark.parametrize("kind", SERVERS)
async def test_every_setting_has_the_same_outcome(server, files, kind):
    restart_as(server, files, kind)
    await check_all(server.port, files, refuses_tls=kind == "refuses TLS")


async def test_every_setting_has_the_same_outcome_in_a_closed_home(server, files, monkeypatch):
    stat = Path.stat

    def refuse(path, **options):  # root may enter any folder
        if ".postgresql" in path.parts:
            raise PermissionError(13, "Permission denied", str(path))
        return stat(path, **options)

    restart_as(server, files, "only the address")
    monkeypatch.setattr(Path, "stat", refuse)
    await check_all(server.port, files)


@pytest.mark.parametrize("kind", ["right", "only the address"])
def test_uvloop_checks_the_name_too(server, files, kind):
    restart_as(server, files, kind)
    options = {"sslmode": "verify-full", "sslrootcert": files["ca"]}
    with asyncio.Runner(loop_factory=pytest.importorskip("uvloop").new_event_loop) as runner:
        by_name, by_address = runner.run(compare(server.port, options, {}))
    assert by_name == by_address
    assert (by_address is not None) == (kind == "right")


async def test_prefer_does_not_repeat_a_refused_login_without_the_name(server, files, monkeypatch):
    logins, connect = [], asyncpg.connect
    monkeypatch.setattr(asyncpg, "connect", lambda *dsn, **options: logins.append(options) or connect(*dsn, **options))
    restart_as(server, files, "right")
    dsn = Hidden(parse_url(f"postgresql://app:wrong@localhost:{server.port}/postgres").dsns[0])
    descriptors = set(Path("/dev/fd").iterdir())
    assert await outcome(_open_at(dsn, DETOUR)) is None
    assert [options["ssl"].name for options in logins] == ["localhost"]

    # The driver raises before the server has answered the shutdown of TLS, so the socket closes a little later.
    await eventually(lambda: set(Path("/dev/fd").iterdir()) <= descriptors)


@pytest.mark.parametrize("answer", [b"E", b"S", b""], ids=["an error", "a broken handshake", "a closed connection"])
async def test_prefer_gives_tls_up_only_where_the_driver_does(answer):
    """The driver's releases differ in this."""
    plain_logins = []

    async def serve(reader, writer):
        if (await reader.readexactly(8))[4:] == (80877103).to_bytes(4):  # the request for TLS
            writer.write(answer)
            if answer == b"S":
                await reader.read(1)
        else:
            plain_logins.append(True)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as fake:
        dsn = Hidden(parse_url(f"postgresql://app:x@localhost:{fake.sockets[0].getsockname()[1]}/shop").dsns[0])
        await outcome(_open(dsn))
        by_name = len(plain_logins)
        await outcome(_open_at(dsn, DETOUR))
    assert len(plain_logins) == 2 * by_name


@pytest.mark.parametrize("mode", ["prefer", "require"])
async def test_the_name_is_sent_for_a_proxy_that_routes_by_it(files, mode):
    sent, context = [], ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files["right"])
    context.sni_callback = lambda _socket, name, _context: sent.append(name)

    async def serve(reader, writer):
        if (await reader.readexactly(8))[4:] == (80877103).to_bytes(4):
            writer.write(b"S")
            await writer.start_tls(context)
            await reader.read(1)
        writer.transport.abort()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as fake:
        url = f"postgresql://app:x@localhost:{fake.sockets[0].getsockname()[1]}/shop?sslmode={mode}"
        await outcome(_open_at(Hidden(parse_url(url).dsns[0]), DETOUR))
    assert sent[0] == "localhost"
