"""The settings of a node, each with its unit, its default and its reason.

All durations are in seconds (float), all sizes in bytes. Most programs keep the defaults; tests shorten the timers.
"""

from collections.abc import Sequence
from dataclasses import InitVar, dataclass, field, fields, replace
from math import inf
from typing import Any, Self

from clusterkit.core.etcd_urls import parse_etcd_urls
from clusterkit.errors import ConfigError

_ORDERED = (
    ("message_limit", "outbox_size"),
    ("ping_after", "cut_after"),
    ("redial_first", "redial_most"),
    ("proof_timeout", "handshake_timeout"),
)
_ETCD_FILES = ("etcd_ca", "etcd_cert", "etcd_key")
_MAX_ZONE = 64  # bytes
_VALUE_LIMIT, _MAX_VALUE_LIMIT = 256 << 20, 1 << 30


class _Default(int):
    """A number that the program did not choose. It stays one through `dataclasses.replace`."""


_MESSAGE_LIMIT = _Default(1 << 20)


@dataclass(frozen=True, slots=True)
class Timers:
    """The durations (in seconds) and counts of the failure detector, for a local network.

    They bound each other. A probe takes ``probe_timeout + indirect_timeout`` until it accuses a member, and a suspicion
    lasts at least ``suspicion_least``. So a member is declared down no earlier than 0.3 + 0.4 + 2.5 = 3.2 s after its last
    sign of life, and its event loop may stall for 3.0 s. No duration grows with the number of members: an accusation
    reaches all within a few hops, and a refutation returns as fast.

    >>> Timers().suspicion_least, Timers.wan().suspicion_least
    (2.5, 10.0)
    """

    probe_interval: float = 0.5
    """Seconds between two probes. This and the next two are multiplied by 1 + the local health score."""
    probe_timeout: float = 0.3
    """Seconds from a probe until other members are asked to probe too."""
    indirect_timeout: float = 0.4
    """Seconds from then until the target is accused; longer than ``probe_timeout``, so that a failed probe is reported."""
    indirect: int = 3
    """The number of members that are asked to probe."""
    suspicion_least: float = 2.5
    """Seconds that a suspicion lasts if ``confirmations`` other members confirm it."""
    suspicion_most: float = 6.0
    """Seconds that a suspicion lasts if no other member confirms it."""
    confirmations: int = 3
    """The number of confirmations that make a suspicion shortest; fewer in a small ring."""
    ask: int = 5
    """The number of members that an accuser asks to confirm."""
    refused_window: float = 1.0
    """Seconds within which refused dials of two members confirm each other."""
    tellers: int = 5
    """The number of members that report at once what all have seen; the others report only if it is still needed."""
    tell_after: float = 0.25
    """Seconds that the others wait at least; they report after one to two times as long."""
    quiet: float = 2.5
    """Seconds after a stall of its own loop in which a member accuses no other."""
    stall: float = 1.0
    """Seconds of delay from which an event loop counts as stalled."""
    felt: float = 0.05
    """Seconds of delay during a probe from which the local health gets worse."""
    late: float = 0.02
    """Seconds of delay from which a member waits for ``grace`` before it judges, because answers may be unread."""
    grace: float = 0.05
    """Seconds to read these answers."""
    pulse: float = 0.1
    """Maximum seconds between two ticks while a probe or suspicion is pending, so that short stalls are noticed."""

    def __post_init__(self) -> None:
        for name in (timer.name for timer in fields(self)):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int | float) or not value >= 0:
                raise ConfigError(f"{name} is {value!r}: it must be a number that is not negative")
        if not self.probe_interval:
            raise ConfigError("probe_interval is 0: it must be a positive number")

    @classmethod
    def wan(cls) -> "Timers":
        """Return the profile for wide-area networks: all timeouts for other members are four times as long."""
        lan = cls()
        own = {"stall", "felt", "late", "grace", "pulse"}
        durations = [field.name for field in fields(cls) if field.type is float and field.name not in own]
        return replace(lan, **{name: 4 * getattr(lan, name) for name in durations})


@dataclass(frozen=True, kw_only=True)
class Config:
    """The settings of one node. No limit can be switched off.

    >>> Config(call_timeout=1.0).call_timeout
    1.0
    >>> Config(call_timeout=0)
    Traceback (most recent call last):
    clusterkit.errors.ConfigError: call_timeout is 0: it must be a positive number
    """

    call_timeout: float = 5.0
    """Seconds that a call, or a send into a full outbox, waits without a timeout of its own. Never infinite."""

    mailbox: int = 1_000
    """Messages in the mailbox of one actor; past it senders get `MailboxFull`. An actor class may set its own limit."""

    message_limit: int = _MESSAGE_LIMIT
    """Bytes of one record that this node accepts; a message in one piece may have 128 less. 64 KiB to 64 MiB. It also
    limits the values of stores, topics and caches. A long record delays those behind it."""

    value_limit: int | None = None
    """Bytes of one call, cast, info or result that this node sends or accepts in pieces; from ``message_limit`` to 1 GiB.
    None: 256 MiB, but if ``message_limit`` is given, no message may exceed that."""

    outbox_messages: int = 32_768
    """Messages to one peer that are queued or unacknowledged; with a full outbox senders wait."""

    outbox_size: int = 16 << 20
    """The same in bytes: the memory that one silent peer can cost."""

    connect_timeout: float = 3.0
    """Seconds to open a connection, because some addresses never answer."""

    handshake_timeout: float = 10.0
    """Seconds for the whole handshake."""

    proof_timeout: float = 5.0
    """Seconds that a connection may stay open without a proof of the cookie."""

    unproven_limit: int = 256
    """Connections without a proof of the cookie; past it the oldest one of the busiest address is closed."""

    proof_rate: float = 200.0
    """Proofs checked a second for one address (IPv6: for one /64); further ones wait. A check costs some 10 us."""

    proof_burst: int = 256
    """Proofs that one address may send at once, so that a cluster that restarts behind one address is not delayed."""

    link_limit: int = 1_024
    """Links of this node; past it callers are refused with FULL."""

    session_limit: int = 1_024
    """Sessions that wait for their peer to reconnect; past it a client's is ended, or the oldest."""

    client_linger: float = 60.0
    """Seconds that the session of a client, and its answers, are kept after it has disconnected."""

    redial_first: float = 0.1
    """Maximum seconds of the first delay before a peer is dialled again; it doubles each time."""

    redial_most: float = 5.0
    """Maximum seconds of all later delays."""

    down_after: float = 3.0
    """Seconds without a connection after which a peer outside the ring is down; after a refused dial it is down at once."""

    ping_after: float = 5.0
    """Seconds without an expected answer after which a link sends PING."""

    cut_after: float = 15.0
    """Seconds without an expected answer after which a connection is cut."""

    write_stall: float = 10.0
    """Seconds without progress of a write after which a connection is cut."""

    record_timeout: float = 30.0
    """Seconds in which a record must arrive completely."""

    timers: Timers = field(default_factory=Timers)
    """The timers of the failure detector; use ``Timers.wan()`` for wide-area networks."""

    auto_remove_after: float | None = None
    """Seconds after which a down member is removed from the ring, if more than half of all members are on this side of a
    partition; None: never automatically. For the nodes of a group the default is 60 seconds."""

    lock_lease: float = 10.0
    """Seconds after which others may take over the locks of a node that is silent. It gives them up itself after three
    quarters of that; then the blocks that hold them are cancelled."""

    voters: Sequence[str] = ()
    """The names of three, five or seven members that agree on the locks; a majority of them must run. Each needs a
    ``state_dir``. In a group, name machines by their host names or addresses. Without voters, and without ``etcd``,
    locks need all members on one machine."""

    etcd: str = ""
    """The address of an etcd that keeps the locks, as "http://10.0.0.9:2379"; several endpoints are separated by commas."""

    etcd_user: str = ""
    """The user for an etcd with authentication. A user and password in the address take precedence."""

    etcd_password: str = field(default="", repr=False)
    """The password of ``etcd_user``."""

    etcd_ca: str = ""
    """A PEM file with the CA that signed the certificates of the etcd. Without it, the CAs of the system are trusted."""

    etcd_cert: str = ""
    """A PEM file with the client certificate for the etcd."""

    etcd_key: str = ""
    """A PEM file with the private key of ``etcd_cert``, unless that file contains it."""

    drain_timeout: float = 10.0
    """Seconds that a graceful stop waits for running handlers, mailboxes and unacknowledged messages."""

    tracebacks: bool = True
    """Whether exceptions are sent to other members with their traceback. Clients never get it."""

    watchdog: float | None = 1.0
    """Seconds that the event loop may be blocked before a thread logs the handler that blocks it; None: no thread.
    After 3 s other members consider the node down."""

    zone: str = ""
    """The unit of failure that this node belongs to, such as a rack or a data centre. The replicas of a key go to different
    zones when there are enough. Without it, the zone is the host in the node's address."""

    # The names that the program gave. `dataclasses.replace` passes every field, and with them the value of this
    # argument, which it reads from the attribute of the same name.
    _given: InitVar[frozenset[str] | None] = None

    def __new__(cls, *_: Any, _given: frozenset[str] | None = None, **values: Any) -> Self:
        """Remember which settings were given, for `with_defaults`."""
        self = super().__new__(cls)
        object.__setattr__(self, "_given", frozenset(values) if _given is None else _given)
        return self

    def __post_init__(self, _given: object = None) -> None:
        for each in fields(self):
            value = getattr(self, each.name)
            if value is None and each.name in ("auto_remove_after", "watchdog", "value_limit"):
                continue
            if each.name == "tracebacks":
                if not isinstance(value, bool):
                    raise ConfigError(f"tracebacks is {value!r}: it must be True or False")
                continue
            if each.name in ("voters", "zone") or each.name.startswith("etcd"):
                continue
            if each.name == "timers":
                if not isinstance(value, Timers):
                    raise ConfigError(f"timers is {value!r}: it must be Timers")
                continue
            whole = each.type in (int, "int", int | None)
            if isinstance(value, bool) or not isinstance(value, int if whole else int | float) or not 0 < value < inf:
                raise ConfigError(
                    f"{each.name} is {value!r}: it must be a positive number{' without fraction' if whole else ''}"
                )
        self._check_sizes()
        self._check_locks()
        self._check_zone()
        for less, more in _ORDERED:
            if not getattr(self, less) <= getattr(self, more):
                raise ConfigError(f"{less} is {getattr(self, less)}, over {more}, which is {getattr(self, more)}")

    def with_defaults(self, **defaults: Any) -> Self:
        """Return these settings with other defaults for the fields that were not set.

        >>> Config(call_timeout=2.0).with_defaults(call_timeout=9.0, auto_remove_after=60.0).call_timeout
        2.0
        >>> [config.with_defaults(auto_remove_after=60.0).auto_remove_after for config in (Config(), Config(auto_remove_after=None))]
        [60.0, None]
        """
        plain, given = Config(), vars(self)["_given"]
        unset = [name for name in defaults if name not in given and getattr(self, name) == getattr(plain, name)]
        return replace(self, **{name: defaults[name] for name in unset})

    @property
    def large_limit(self) -> int | None:
        """The ``value_limit`` in effect, in bytes; None if ``message_limit`` bounds every message."""
        return self.value_limit or (_VALUE_LIMIT if isinstance(self.message_limit, _Default) else None)

    def _check_sizes(self) -> None:
        if not 1 << 16 <= self.message_limit <= 1 << 26:
            raise ConfigError(
                f"message_limit is {self.message_limit}: it must be 65,536 to 67,108,864 bytes; value_limit allows more"
            )
        if self.value_limit is not None and not self.message_limit <= self.value_limit <= _MAX_VALUE_LIMIT:
            raise ConfigError(
                f"value_limit is {self.value_limit}: it must be {self.message_limit:,} (message_limit)"
                f" to {_MAX_VALUE_LIMIT:,} bytes"
            )

    def _check_zone(self) -> None:
        if not isinstance(self.zone, str) or not self.zone.isprintable() or len(self.zone.encode()) > _MAX_ZONE:
            raise ConfigError(f"zone is {self.zone!r:.80}: it must be printable text of at most {_MAX_ZONE} bytes")

    def _check_locks(self) -> None:
        voters = self.voters
        if (
            isinstance(voters, str)
            or not isinstance(voters, Sequence)
            or not all(isinstance(name, str) and name for name in voters)
        ):
            raise ConfigError(
                f"voters is {voters!r}: it must be a list of names of members, for example ['a', 'b', 'c']"
            )
        if voters and (len(voters) not in (3, 5, 7) or len(set(voters)) < len(voters)):
            raise ConfigError(
                f"voters is {voters!r}: it must have 3, 5 or 7 different names, so that a majority decides"
            )
        self._read_etcd()
        if voters and self.etcd:
            raise ConfigError("voters and etcd exclude each other: locks have one place")

    def _read_etcd(self) -> None:
        """Check the settings of the etcd, and move credentials out of its address, which messages show."""
        urls = parse_etcd_urls(self.etcd)
        values = {name: getattr(self, name) for name in ("etcd_user", "etcd_password", *_ETCD_FILES)}
        values |= {name: values[name].__fspath__() for name in _ETCD_FILES if hasattr(values[name], "__fspath__")}
        values |= {"etcd": ",".join(urls.endpoints), "etcd_user": urls.user or self.etcd_user}
        values["etcd_password"] = urls.password or self.etcd_password
        for name, value in values.items():
            if not isinstance(value, str):
                raise ConfigError(f"{name} is of type {type(value).__name__}: it must be a str")
            object.__setattr__(self, name, value)
        for name, needed in (("etcd_password", "etcd_user"), ("etcd_key", "etcd_cert")):
            if values[name] and not values[needed]:
                raise ConfigError(f"{name} is set without {needed}: set both")
        if (self.etcd_ca or self.etcd_cert) and "http://" in self.etcd:
            raise ConfigError(
                f"etcd is {self.etcd!r}: with etcd_ca or etcd_cert, its addresses must begin with https://"
            )

    @classmethod
    def default(cls) -> Self:
        """Return the default settings."""
        return cls()
