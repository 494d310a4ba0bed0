"""A PostgreSQL server, and PgBouncer in front of it, on loopback in a temporary folder."""

import os
import pwd
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from clusterkit.testing.ports import hold_port

PASSWORD = "p4ss-w0rd-of-the-tests"
TIMEOUT = 120.0  # seconds
OUR_TABLES = {"search_path": "clusterkit, public"}
"""The ``server_settings`` with which a connection of asyncpg finds clusterkit's tables."""

# A member that is stopped between preparing a statement and running it keeps a weak lock on the statement's tables. A
# command that drops or alters them would wait for the member, whose event loop waits for the command.
_END_STOPPED_MEMBERS = """
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE application_name = 'clusterkit' AND state = 'active' AND wait_event = 'ClientRead' AND pid IN (
        SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity WHERE application_name IN ('psql', 'pg_restore')
    )"""


def which(name):
    folders = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    return shutil.which(name, path=os.pathsep.join([*map(str, folders), os.environ["PATH"], "/usr/sbin"]))


def find_program(name, package):
    """Return the path of a server's program, or skip the test without it."""
    if found := which(name):
        return Path(found).resolve()
    import pytest  # noqa: PLC0415 - benchmarks use this module too

    return pytest.skip(f"needs {name}: apt-get install {package}")


def _as_user():
    """Return `subprocess.run` arguments that drop root privileges. PostgreSQL and PgBouncer refuse to run as root."""
    if os.getuid():
        return {}
    user = pwd.getpwnam("nobody")
    return {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}


def _write(path, content=None):
    """Write a private file that the server's user owns. Without ``content``, only change the owner."""
    if content is not None:
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        path.chmod(0o600)
    if user := _as_user():
        os.chown(path, user["user"], user["group"])


class Postgres:
    """A server with the user ``app``, who has a password and no special rights."""

    def __init__(self, folder, port):
        self.folder = folder
        self.port = port
        self._programs = find_program("initdb", "postgresql").parent
        self._names = count(1)
        self.environment = {}
        """More variables for its programs."""

    def run(self, program, *arguments):
        """Run one of the server's programs. It blocks, and so stops the members of the caller's event loop."""
        place = {"PGHOST": str(self.folder), "PGPORT": str(self.port), "PGUSER": "admin"}
        with subprocess.Popen(
            [self._programs / program, *map(str, arguments)],
            cwd=self.folder,
            env={"PATH": os.environ["PATH"], **place, **self.environment},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            **_as_user(),
        ) as process:
            try:
                may_wait_for_members = program in ("psql", "pg_restore") and _END_STOPPED_MEMBERS not in arguments
                output, errors = self._wait_for(process, may_wait_for_members=may_wait_for_members)
            finally:
                process.kill()
        assert process.returncode == 0, output + errors
        return output.strip()

    def _wait_for(self, process, *, may_wait_for_members):
        deadline = time.monotonic() + TIMEOUT
        while may_wait_for_members and time.monotonic() < deadline:
            with suppress(subprocess.TimeoutExpired):
                return process.communicate(timeout=2)
            self.sql(_END_STOPPED_MEMBERS)
        return process.communicate(timeout=max(0, deadline - time.monotonic()))

    def sql(self, statement, database="postgres"):
        """Run a statement as the administrator. It finds clusterkit's tables in ``clusterkit`` and in ``public``."""
        if "clusterkit_" in statement and "COMMENT ON SCHEMA" not in statement:  # what `ddl` prints finds them itself
            path = "clusterkit,public" if "clusterkit_meta" in statement else "public,clusterkit"
            database = f"dbname={database} options=-csearch_path={path}"
        return self.run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-d", database, "-c", statement)

    def start(self):
        self.run("pg_ctl", "-D", "data", "-l", "log", "-w", "-t", int(TIMEOUT), "start")

    def stop(self, mode="fast"):
        """Stop the server; "immediate" is a crash."""
        self.run("pg_ctl", "-D", "data", "-m", mode, "-w", "-t", int(TIMEOUT), "stop")

    def new_database(self, port=None, options=""):
        """Create a database, and return its URL."""
        name = f"shop{next(self._names)}"
        self.sql(f"CREATE DATABASE {name} OWNER app")
        return f"postgresql://app:{PASSWORD}@127.0.0.1:{port or self.port}/{name}{options}"


def database_name(url):
    return url.partition("?")[0].rpartition("/")[2]


@contextmanager
def run_postgres(*, certificate=None, durable=False):
    """Run a server. ``certificate`` is a PEM key and chain for TLS. ``durable`` enables fsync."""
    in_memory = not durable and Path("/dev/shm").is_dir() and shutil.disk_usage("/dev/shm").free > 4 << 30
    parent = "/dev/shm" if in_memory else None  # each database has 300 files, which some disks remove slowly
    with tempfile.TemporaryDirectory(prefix="clusterkit-pg-", dir=parent) as name, hold_port() as held:
        folder = Path(name)  # not below tmp_path, which another user cannot enter
        _write(folder)
        server = Postgres(folder, held.getsockname()[1])
        server.run("initdb", "-D", "data", "-U", "admin", "-N", "-E", "UTF8", "--locale=C", "--auth-local=trust", "--auth-host=scram-sha-256")  # fmt: skip
        settings = [
            "listen_addresses = '127.0.0.1'",
            f"port = {server.port}",
            f"unix_socket_directories = '{folder}'",
            "max_connections = 200",
            f"fsync = {'on' if durable else 'off'}",
        ]
        if certificate is not None:
            _write(folder / "server.pem", certificate)
            settings += ["ssl = on", "ssl_cert_file = '../server.pem'", "ssl_key_file = '../server.pem'"]
        with (folder / "data" / "postgresql.conf").open("a") as file:
            file.write("\n".join(settings) + "\n")
        server.start()
        try:
            server.sql(f"CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'")
            yield server
        finally:
            if (folder / "data" / "postmaster.pid").exists():
                server.stop("immediate")


@contextmanager
def run_pgbouncer(server, pool_size=2):
    """Run PgBouncer in transaction mode with some server connections, used in turn; yield its port."""
    program = find_program("pgbouncer", "pgbouncer")
    with hold_port() as held:
        port = held.getsockname()[1]
        _write(server.folder / "users.txt", f'"app" "{PASSWORD}"\n')
        _write(
            server.folder / "pgbouncer.ini",
            f"[databases]\n* = host=127.0.0.1 port={server.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            "auth_type = scram-sha-256\nauth_file = users.txt\npool_mode = transaction\n"
            f"default_pool_size = {pool_size}\nserver_round_robin = 1\nserver_login_retry = 1\nserver_idle_timeout = 2\n",
        )
        with subprocess.Popen([program, "-q", "pgbouncer.ini"], cwd=server.folder, **_as_user()) as process:
            try:
                deadline = time.monotonic() + TIMEOUT
                while not listens(port):
                    assert process.poll() is None
                    assert time.monotonic() < deadline
                    time.sleep(0.02)
                yield port
            finally:
                process.send_signal(signal.SIGKILL)


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
