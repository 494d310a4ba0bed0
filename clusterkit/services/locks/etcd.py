"""`EtcdRegisters`: registers in the user's etcd, accessed through its JSON gateway with httpx.

A register is a key below ``/clusterkit/``, and its version is the etcd revision. Revisions never decrease, so tokens do
not either. A free register is kept for an hour, so that a late change to it fails, and then etcd deletes it.

The key ``/clusterkit/id`` holds a random identity, which the first node writes. Every operation is a transaction that
compares it, so a node never uses two etcd clusters, whatever is behind its endpoints. etcd's own cluster ID would not
work for this: it is derived from the peer addresses, so every etcd with default settings has the same one.

The cost of a request in httpx grows with the requests and connections that it has, so a burst would block the loop.
Transactions therefore wait here, in three lines that share the turns: reads, changes to free registers, and changes to
held registers. So a burst of new locks delays neither releases nor its own second steps. Sessions never wait.
"""

import asyncio
from base64 import b64decode, b64encode
from collections import OrderedDict, defaultdict
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, Literal

from clusterkit.base.contexts import asynccontextmanager
from clusterkit.config import Config
from clusterkit.errors import ClusterError, ConfigError, NoQuorum
from clusterkit.runtime import entropy, now
from clusterkit.services.locks.etcd_gateway import EtcdGateway
from clusterkit.services.locks.registers import Versioned
from clusterkit.services.locks.session import LeasesOnly, register_of

_PREFIX = "/clusterkit/"
_ID = "id"  # no register has this key
_KEPT = 3_600  # seconds
_MAX_MISSING = 1_000  # keys that are known to be missing
_PAGE = 500  # keys
_AT_ONCE = 16  # transactions; with more than 20 connections, httpx closes each one after its request

_Line = Literal["read", "free", "held", "session"]


class EtcdRegisters(LeasesOnly):
    """Registers in an etcd."""

    def __init__(self, config: Config | str) -> None:
        config = Config(etcd=config) if isinstance(config, str) else config
        self._gateway, self._timeout = EtcdGateway(config), config.call_timeout
        self._id = ""  # in base64, as etcd sends it
        # missing keys, with the state that was returned for them
        self._missing: OrderedDict[str, Versioned] = OrderedDict()
        self._lease = ""
        self._lease_until = 0.0
        self._granting = asyncio.Lock()
        self._turns = asyncio.Semaphore(_AT_ONCE)
        self._lines: dict[_Line, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(_AT_ONCE))

    async def identify(self) -> str:
        """Return the random identity that is stored in the etcd, and create it if it is missing.

        Raises `ConfigError` if another of the configured endpoints answers with a different identity.
        """
        if not self._id:
            async with self._turn("read"):  # a burst may be the first use, and then only its first requests ask
                if not self._id:
                    found = await self._find_id()
                    self._id = self._id or found
        return self._id

    async def _find_id(self) -> str:
        key = {"key": _pack(_ID)}
        new = b64encode(entropy(8).hex().encode()).decode()
        create = {
            "compare": [key | {"result": "EQUAL", "target": "MOD", "mod_revision": "0"}],
            "success": [{"request_put": key | {"value": new}}],
            "failure": [{"request_range": key}],
        }
        answer = await self._gateway.post("kv/txn", create)
        found = new if answer.get("succeeded") else _value_in(answer["responses"][0]["response_range"])
        first = self._gateway.endpoint
        others = [endpoint for endpoint in self._gateway.endpoints if endpoint != first]
        for other, other_id in zip(others, await asyncio.gather(*map(self._id_at, others)), strict=True):
            if other_id not in {None, found}:
                raise ConfigError(f"{first} and {other} are different etcd clusters: list the endpoints of one")
        return found

    async def _id_at(self, endpoint: str) -> str | None:
        """Return the identity of the etcd at an endpoint, or "" if it has none.

        Return None if the endpoint does not answer or refuses the request. The gateway's failover handles that case.
        """
        with suppress(ClusterError):
            return _value_in(await self._gateway.post_to(endpoint, "kv/range", {"key": _pack(_ID)}))
        return None

    @asynccontextmanager
    async def _turn(self, line: _Line) -> AsyncIterator[None]:
        """Begin a block after the earlier ones of its ``line``, and after at most `_AT_ONCE` of each other line."""
        if line == "session":  # a silent endpoint holds every turn for nearly as long as a renewal may take
            yield
            return

        try:  # some callers, such as `Locks.state`, have no timeout of their own
            async with asyncio.timeout(self._timeout) as waiting, self._lines[line], self._turns:
                waiting.reschedule(None)  # the gateway limits the rest, and its errors name the endpoints
                yield
        except TimeoutError:
            if not waiting.expired():
                raise
            raise NoQuorum(
                f"etcd at {self._gateway.endpoint} has not answered this node's earlier requests within"
                f" {self._timeout:g} s: it is slow, or too many were made together",
                executed="maybe",
            ) from None

    async def _transact(self, key: str, version: int | None, success: dict[str, Any], line: _Line) -> Any:
        """Run the operation ``success`` if ``key`` has this ``version``, or read ``key`` if it has another version.

        A ``version`` of None matches any version. Return etcd's answer, with the result of a final read merged into it.

        Raises `ConfigError`, and writes nothing, if the endpoint belongs to a different etcd from the one used so far.
        """
        compare = [{"key": _pack(_ID), "result": "EQUAL", "target": "VALUE", "value": await self.identify()}]
        if version is not None:
            compare.append({"key": _pack(key), "result": "EQUAL", "target": "MOD", "mod_revision": str(version)})
        otherwise = [{"request_range": {"key": _pack(name)}} for name in (_ID, key)]
        request = {"compare": compare, "success": [success], "failure": otherwise}
        async with self._turn(line):
            answer = await self._gateway.post("kv/txn", request)
        if not answer.get("succeeded") and _value_in(answer["responses"][0]["response_range"]) != self._id:
            endpoint = self._gateway.endpoint
            self._gateway.skip(endpoint)
            raise ConfigError(
                f"etcd at {endpoint} is not the one in which this node took its locks: it is a different etcd cluster,"
                " or it has lost its data. List the endpoints of one cluster, and restart all members"
            )
        return answer | answer["responses"][-1].get("response_range", {}) | {"header": answer["header"]}

    async def _range(self, **bounds: str) -> Any:
        return await self._transact(_ID, None, {"request_range": bounds}, "read")

    async def read(self, key: str) -> Versioned:
        """Return the state of a register."""
        return self._seen(key, await self._range(key=_pack(key)))

    def _seen(self, key: str, answer: Any) -> Versioned:
        """Return the state of the register ``key`` from etcd's ``answer`` to a range request.

        If the key is missing, the version is etcd's current revision, which no earlier version of the key exceeds.
        """
        if found := answer.get("kvs"):
            return Versioned(int(found[0]["mod_revision"]), b64decode(found[0].get("value", "")) or None)
        seen = Versioned(int(answer["header"]["revision"]), None)
        self._missing[key] = seen
        if len(self._missing) > _MAX_MISSING:
            self._missing.popitem(last=False)
        return seen

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:  # noqa: ARG002 - etcd writes everything to disk
        """Replace a register's value if its version is still that of ``seen``; see `Registers.change`."""
        version = 0 if self._missing.pop(key, None) == seen else seen.version
        put = {"key": _pack(key), "value": b64encode(value or b"").decode()}
        if value is None:
            put["lease"] = await self._lease_of_free()
        line: _Line = "free" if seen.value is None else "held"
        if key.startswith(register_of("")):
            line = "session"
        try:
            answer = await self._transact(key, version, {"request_put": put}, line)
        except ClusterError:
            self._lease_until = 0.0  # etcd may have forgotten the lease, or this machine was suspended: grant a new one
            raise
        if answer.get("succeeded"):
            return True, Versioned(int(answer["header"]["revision"]), value)
        return False, self._seen(key, answer)

    async def _lease_of_free(self) -> str:
        """Return the id of the etcd lease to attach to free registers, so that etcd deletes them later.

        The lease has at least half an hour left. A new lease is granted when necessary.
        """
        async with self._granting:
            if now() >= self._lease_until:
                asked = now()
                answer = await self._gateway.post("lease/grant", {"TTL": _KEPT})
                self._lease, self._lease_until = answer["ID"], asked + _KEPT / 2
            return self._lease

    async def keys(self, prefix: str, limit: int) -> list[str]:
        """List the registers that have a value."""
        found: list[str] = []
        start, end = _pack(prefix), _pack(f"{prefix}\U0010ffff")
        while len(found) < limit:
            answer = await self._range(key=start, range_end=end, limit=str(_PAGE))
            rows = answer.get("kvs", [])
            found += [b64decode(row["key"]).decode().removeprefix(_PREFIX) for row in rows if row.get("value")]
            if not answer.get("more"):
                break
            start = b64encode(b64decode(rows[-1]["key"]) + b"\0").decode()
        return found[:limit]

    async def aclose(self) -> None:
        """Close the connections."""
        await self._gateway.aclose()


def _value_in(answer: Any) -> str:
    """Return the value in a range response, in base64, or "" if the key is missing."""
    return str(answer["kvs"][0].get("value", "")) if answer.get("kvs") else ""


def _pack(key: str) -> str:
    return b64encode(f"{_PREFIX}{key}".encode()).decode()
