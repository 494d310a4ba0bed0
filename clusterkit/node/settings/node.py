"""Resolves the arguments of a node and the environment into its settings. Every way to start a node comes here.

Rules:

- An argument overrides its variable, and a variable overrides the file that CLUSTERKIT_CONFIG names.
- A setting that cannot be what its author meant raises `ConfigError`, because a node that ignored it might serve alone,
  or lose its data. A variable that merely cannot apply to this kind of node gives one warning in each process.
- Two nodes cannot share a port or a directory, so the variables for those belong to a single node or group: the one
  that CLUSTERKIT_ADDRESS or CLUSTERKIT_GROUP names, or else the first node of this process that uses them.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TypeAlias

from clusterkit.base.checks import check_type
from clusterkit.base.identity import NodeId, check_dialable, check_name, parse_host_port
from clusterkit.base.misuse import suggests_keywords
from clusterkit.base.redaction import hides_variables
from clusterkit.base.system.forks import IS_CHILD
from clusterkit.base.text import REMEDY
from clusterkit.config import SETTINGS, Config
from clusterkit.core.disk.local_dir import local_dir
from clusterkit.core.gossip.discovery import Seeds, check_member_name, parse_seed
from clusterkit.core.gossip.groups.addresses import FORGET_AFTER, Place, with_port
from clusterkit.core.transport.base import Network
from clusterkit.core.transport.secret_files import NO_COOKIE, FileVersions, has_cookies, read_private_cookie
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.core.transport.tls import TLS, find_tls
from clusterkit.core.wire.proof import prepare_cookies
from clusterkit.errors import ConfigError
from clusterkit.node.settings.fields import VARIABLES, read_config, variables_of
from clusterkit.node.settings.mistakes import check_cookies, check_database
from clusterkit.node.settings.variables import (
    OF_NODES,
    PREFIX,
    Variables,
    check_variables,
    refuse_empty_database,
    warn_of_settings,
)
from clusterkit.services.store.named_storage import MEMORY, Storage
from clusterkit.services.store.sql.url import DatabaseUrl, SqliteUrl, check_url, find_url, is_memory

Cookie: TypeAlias = str | bytes | os.PathLike[str] | Sequence[str | bytes] | Sequence[os.PathLike[str]]

TLS_NAMES = ("TLS_CERT", "TLS_KEY", "TLS_CA")
_owners: dict[tuple[str, str], str] = {}  # the name that first used a variable with a value


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The settings of a node, wherever they came from."""

    address: str
    """``name@host:port``, or the name of a group."""
    is_group: bool
    listen: str | None
    advertise: str | None
    """Only for a group."""
    ring: str | None
    """The ring that a node with an address joins while it opens. None for a group, whose ring has its name."""
    seeds: Seeds
    """The seeds of the group, or of ``ring``."""
    state_dir: str | os.PathLike[str] | None
    database: DatabaseUrl | None
    cookie: str | bytes | Sequence[str | bytes] | None = field(repr=False)
    """None only for a group, which then uses the secret of its machine."""
    cookie_files: FileVersions | None
    """The files that ``cookie`` was read from, if any."""
    network: Network
    """TCP, with TLS if that is set, unless the program gave its own network."""
    config: Config
    storage: Storage = ""
    """It stays when a child or a spare node gives up ``state_dir``."""
    is_spare: bool = False
    """Whether the node holds no replicas, because its event loop may be blocked by a call that needs them."""
    ready: bool = True
    """Whether the node is ready for work when it joins."""
    as_child: dict[str, str | int] | None = None
    """The metadata of a node that `Node.start_processes` has started."""


def is_group_name(address: object) -> bool:
    """Return whether the first argument of a node names a group."""
    return isinstance(address, str) and "@" not in address and ":" not in address


@hides_variables
@suggests_keywords(SETTINGS)
def resolve_settings(  # noqa: PLR0913 - the arguments of `Node`
    address: str | None = None,
    *,
    listen: str | None = None,
    advertise: str | None = None,
    cookie: Cookie | None = None,
    tls: TLS | None = None,
    config: Config | None = None,
    state_dir: str | os.PathLike[str] | None = None,
    network: Network | None = None,
    seeds: Seeds = (),
    database: str | None = None,
    environ: Mapping[str, str] | None = None,
    ready: bool = True,
) -> NodeSettings:
    """Combine the arguments of `Node` with ``environ`` (default: `os.environ`), and read the files that they name.

    Raises `ConfigError`, which names the variable if the value came from a variable.
    """
    check_type("config", config, Config | None, "a Config, such as Config(call_timeout=1)")
    check_type("listen", listen, str | None, "a str, such as '0.0.0.0:7000'")
    check_type("state_dir", state_dir, str | os.PathLike | None, "a path")
    check_type("environ", environ, Mapping | None, "a dictionary of variables")
    check_type("ready", ready, bool, "True or False")

    environ = os.environ if environ is None else environ
    unshared = {"LISTEN": listen, "ADVERTISE": advertise, "STATE_DIR": state_dir}
    given = {"ADDRESS": address, "GROUP": address, "SEEDS": seeds or None, "DATABASE": database}
    check_environment(environ, cookie, config, {**unshared, **given, **dict.fromkeys(TLS_NAMES, tls or network)})
    variables = Variables(environ)

    address = _find_address(address, variables)
    _leave_to_owner(address, variables, unshared)
    is_group = is_group_name(address)
    if is_group:
        ring, seeds = None, _find_group_seeds(address, seeds, variables)
    else:
        ring, seeds = _find_ring(address, seeds, advertise, variables, environ)
    if advertise is None:
        advertise = variables.get("ADVERTISE", partial(Place.parse, setting="advertise"))

    cookies, cookie_files = find_cookies(cookie, variables)
    if cookies is None and not is_group:
        raise ConfigError(NO_COOKIE)
    url = find_database(database, variables)
    if url is None and database is None and not IS_CHILD.is_set():
        refuse_empty_database(environ)
    defaults = {"auto_remove_after": FORGET_AFTER} if is_group else {}
    config = read_config(variables.file, environ, {}, base=config or Config(), defaults=defaults)

    # Where a group listens depends on `config.discovery`, so this comes after the `Config`.
    if listen is None and is_group and not (seeds or advertise or config.discovery):
        variables.reject("LISTEN", "without seeds, advertise or discovery, a group listens only on loopback")
    if listen is None:
        listen = variables.get("LISTEN", partial(Place.parse, setting="listen") if is_group else parse_host_port)

    # Warn about variables that have no effect on this node.
    if url is not None and config.expected_machines and (name := variables_of(environ).get("expected_machines")):
        warn_of_settings(f"{name} is not used: with a database, nothing waits for other machines")
    if variables.get("ROLE") == "client":
        variables.reject("ROLE", "it applies to the back ends for other libraries, and a Node is always a member")

    state_dir = variables.get("STATE_DIR") if state_dir is None else state_dir
    network = find_network(network, tls, variables)
    settings = NodeSettings(
        address, is_group, listen, advertise, ring, seeds, state_dir, url, cookies, cookie_files, network, config
    )
    if is_group and isinstance(url, SqliteUrl) and url.is_for_tests:  # keep tests away from the real members
        config = replace(config, discovery="", expected_machines=None)
        settings = replace(settings, listen=None, advertise=None, seeds=(), state_dir=None, config=config)
    storage: Storage = MEMORY if is_memory(variables.get("DATABASE") if database is None else database) else ""
    if settings.state_dir is not None:
        storage = Path(settings.state_dir).absolute()
    return replace(settings, ready=ready, storage=storage)


@hides_variables
def check_environment(
    environ: Mapping[str, str], cookie: Cookie | None, config: Config | None, arguments: Mapping[str, object]
) -> None:
    """Run `check_variables` for the settings that the program leaves to ``environ``.

    ``arguments`` maps the name of a variable, such as "LISTEN", to the argument that overrides it, or to None. An
    argument that only passes on the value of its variable does not count.
    """
    local_dir()  # now, because only the main thread can tell that tests are running
    if IS_CHILD.is_set():  # its parent has checked the same variables, and knew the program's arguments
        return
    any_cookie = cookie or has_cookies(environ) or None
    given = {"COOKIE": any_cookie, "COOKIE_FILE": any_cookie, **arguments}
    for name, variable in VARIABLES.items():
        if config is not None and config.is_set(name.partition(".")[0]):
            given[variable.removeprefix(PREFIX)] = True
    check_variables(environ, {name for name in OF_NODES if given.get(name) in (None, environ.get(PREFIX + name))})


def _find_address(address: str | None, variables: Variables) -> str:
    if address is None:
        address = variables.get("ADDRESS", _check_address) or variables.get("GROUP", _check_group)
    if address is None:
        raise ConfigError(
            "no address: use Node('group') or Node('name@host:port'), or set CLUSTERKIT_GROUP or CLUSTERKIT_ADDRESS"
        )
    if address == variables.get("ADDRESS"):
        variables.reject("GROUP", f"{variables.origin('ADDRESS')} makes this a node with an address")
    return address


def _leave_to_owner(address: str, variables: Variables, arguments: Mapping[str, object]) -> None:
    """Reject the variables that belong to another node than ``address``, so that they are ignored with a warning.

    ``arguments`` maps each variable that nodes cannot share, such as "LISTEN", to the argument that the program passed
    for the same setting, or to None. The module's rules say which node owns such a variable.
    """
    name = _check_group(address) if is_group_name(address) else _check_address(address)
    source = "ADDRESS" if variables.get("ADDRESS") and address != variables.get("GROUP") else "GROUP"
    named = variables.get(source)
    is_other = named is not None and named.partition("@")[:2] != address.partition("@")[:2]
    reason = f"it belongs to {named!r}, which {variables.origin(source)} names, and not to {address!r}"
    if is_other and variables.get("RING") != address:
        variables.reject("RING", reason)
    if is_other and not is_group_name(address):
        variables.reject("SEEDS", reason)
    for variable, argument in arguments.items():
        value = variables.get(variable)
        if value is None or (argument is not None and str(argument) != value):
            continue
        # A program that passes the value on as an argument has used the variable too.
        first = name if named else _owners.setdefault((variable, value), name)
        if argument is None and (is_other or first != name):
            variables.reject(variable, reason if named else f"{first!r} in this process cannot share it with {name!r}")


def _check_address(address: str) -> str:
    node = NodeId.parse(address)
    check_dialable(node)
    return check_member_name(node.name)


def _check_group(name: str) -> str:
    return check_name(name, "group")


def _split(seeds: str | None) -> tuple[str, ...]:
    return tuple(seed for part in (seeds or "").split(",") if (seed := part.strip()))


def _find_group_seeds(group: str, seeds: Seeds, variables: Variables) -> Seeds:
    if variables.get("RING") != group:
        variables.reject("RING", f"the ring of a group has the group's name, {group!r}")
    return seeds or _split(variables.get("SEEDS", lambda text: [parse_seed(with_port(seed)) for seed in _split(text)]))


def _find_ring(
    address: str, seeds: Seeds, advertise: str | None, variables: Variables, environ: Mapping[str, str]
) -> tuple[str | None, Seeds]:
    """Return the ring and the seeds that the variables give to a node with an address. The ring may be None.

    Raises `ConfigError` if ``seeds`` or ``advertise`` was passed, because only a group takes these arguments, and
    for seeds without a ring.
    """
    if seeds:
        listed = repr(seeds) if isinstance(seeds, (list, tuple)) else "seeds"
        raise ConfigError(
            f"Node(seeds=...) is for a group, such as Node('chat', seeds=...). {address!r} also needs the name of a"
            f" ring: remove seeds=, open the node, and write `await node.ring.join('my-ring', {listed})`"
        )
    reason = f"other nodes dial {address!r} at that address, and `listen` says where it listens"
    if advertise is not None:
        raise ConfigError(f"advertise is for a group: {reason}")
    variables.reject("ADVERTISE", f"it is for a group; {reason}")
    ring = variables.get("RING", lambda text: check_name(text, "ring id"))
    # A command that joins the ring itself blanks the variable, but its file may still have the seeds.
    if ring is None and variables.get("SEEDS") and environ.get("CLUSTERKIT_SEEDS") != "":
        raise ConfigError(
            f"{variables.origin('SEEDS')} is set without a ring, so {address!r} would stay alone{REMEDY}set"
            " CLUSTERKIT_RING. If the program passes these seeds to ring.join, give their variable another prefix"
        )
    return ring, _split(variables.get("SEEDS", lambda text: [parse_seed(seed) for seed in _split(text)]))


@hides_variables
def find_cookies(
    cookie: Cookie | None, variables: Variables
) -> tuple[str | bytes | Sequence[str | bytes] | None, FileVersions | None]:
    """Return the cookies from the argument or the variables, and the files that they were read from.

    The cookies are None if none is set. The files are None unless the cookies came from files.
    """
    if cookie is None and (text := variables.get("COOKIE", lambda text: prepare_cookies(os.fsencode(text)))):
        variables.reject("COOKIE_FILE", "CLUSTERKIT_COOKIE is set too, and overrides it")
        check_cookies("CLUSTERKIT_COOKIE", text)
        return [os.fsencode(text)], None
    if cookie is None:
        origin = variables.origin("COOKIE_FILE")
        files = tuple(filter(None, (variables.get("COOKIE_FILE") or "").split(os.pathsep)))
    else:
        listed = cookie if isinstance(cookie, (list, tuple)) else [cookie]
        origin, files = "cookie", tuple(os.fspath(item) for item in listed if isinstance(item, os.PathLike))
        if not files or len(files) < len(listed):
            check_cookies("the argument cookie=", listed)
            return cookie, None  # type: ignore[return-value]  # `prepare_cookies` refuses a mixture
    if not files:
        return None, None
    versions = FileVersions.of(files)
    return list(dict.fromkeys(read_private_cookie(file, origin) for file in files)), versions


@hides_variables
def find_database(database: str | None, variables: Variables) -> DatabaseUrl | None:
    """Return the database that the argument names, or else the one that CLUSTERKIT_DATABASE names."""
    origin = "the argument database="
    if database in (None, variables.get("DATABASE")):
        origin, database = variables.origin("DATABASE"), variables.get("DATABASE", check_url)
    url = find_url(database, {})
    check_database(origin, database)
    return url


def find_network(network: Network | None, tls: TLS | None, variables: Variables) -> Network:
    """Return the given network, or TCP with the TLS settings of the argument or the variables."""
    check_type("tls", tls, TLS | None, "a clusterkit.TLS with the files of the certificates")
    if network is not None and not hasattr(network, "connect"):
        raise ConfigError(f"network is {network!r:.80}: it must be a replacement for TCP, such as a simulated network")
    if network is None:
        return TcpNetwork(tls or find_tls({PREFIX + name: variables.get(name) or "" for name in TLS_NAMES}))
    if tls is not None:
        raise ConfigError("tls and network exclude each other: pass the TLS settings to the network instead")
    for name in TLS_NAMES:
        variables.reject(name, "this node has its own network=")
    return network
