"""`EtcdRegisters`: registers in an etcd that the user runs, over its JSON gateway, with httpx.

A register is a key below ``/clusterkit/``, and its version is the revision of etcd. What nobody uses is kept for an hour, so that
a late change of it fails; then etcd deletes it. Revisions grow for ever, so tokens do.

Reference: https://etcd.io/docs/v3.5/dev-guide/api_grpc_gateway/
"""

import asyncio
import json
from base64 import b64decode, b64encode
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

import httpx

from clusterkit.errors import ClusterError, NoQuorum
from clusterkit.locks.registers import Versioned
from clusterkit.runtime import now

_PREFIX = "/clusterkit/"
_KEPT = 3_600  # seconds
_MOST_MISSING = 1_000  # keys that are known to be missing
_PAGE = 500  # keys


class EtcdRegisters:
    """Registers in an etcd."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._http = httpx.AsyncClient(base_url=address, timeout=httpx.Timeout(None), trust_env=False)
        self._missing: OrderedDict[str, Versioned] = OrderedDict()  # what was returned for them
        self._lease = ""
        self._lease_until = 0.0
        self._granting = asyncio.Lock()

    async def _post(self, method: str, body: Mapping[str, Any]) -> Any:
        try:
            answer = await self._http.post(f"/v3/{method}", content=json.dumps(body))
        except httpx.HTTPError as error:
            raise NoQuorum(f"etcd at {self._address} does not answer: {error!r}", executed="maybe") from None
        if answer.status_code != httpx.codes.OK:
            self._lease_until = 0.0  # etcd may have forgotten the lease, or this machine was suspended: grant a new one
            raise ClusterError(f"etcd at {self._address} refuses {method}: {answer.status_code} {answer.text:.200}")
        return answer.json()

    async def read(self, key: str) -> Versioned:
        """Return what a register has."""
        return self._seen(key, await self._post("kv/range", {"key": _pack(key)}))

    def _seen(self, key: str, answer: Any) -> Versioned:
        """Read an answer to a range. A missing key has the revision of etcd, which is above all that it ever had."""
        if found := answer.get("kvs"):
            return Versioned(int(found[0]["mod_revision"]), b64decode(found[0].get("value", "")) or None)
        seen = Versioned(int(answer["header"]["revision"]), None)
        self._missing[key] = seen
        if len(self._missing) > _MOST_MISSING:
            self._missing.popitem(last=False)
        return seen

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:  # noqa: ARG002 - etcd writes everything to disk
        """Replace a value if its version is still the one that was seen."""
        version = 0 if self._missing.pop(key, None) == seen else seen.version
        put = {"key": _pack(key), "value": b64encode(value or b"").decode()}
        if value is None:
            put["lease"] = await self._lease_of_free()
        answer = await self._post(
            "kv/txn",
            {
                "compare": [{"key": _pack(key), "result": "EQUAL", "target": "MOD", "mod_revision": str(version)}],
                "success": [{"request_put": put}],
                "failure": [{"request_range": {"key": _pack(key)}}],
            },
        )
        if answer.get("succeeded"):
            return True, Versioned(int(answer["header"]["revision"]), value)
        found = answer["responses"][0]["response_range"]
        return False, self._seen(key, {"header": answer["header"], **found, "kvs": found.get("kvs")})

    async def _lease_of_free(self) -> str:
        """Return the lease with which etcd deletes free registers, half an hour later at the earliest."""
        async with self._granting:
            if now() >= self._lease_until:
                asked = now()
                answer = await self._post("lease/grant", {"TTL": _KEPT})
                self._lease, self._lease_until = answer["ID"], asked + _KEPT / 2
            return self._lease

    async def keys(self, prefix: str, most: int) -> list[str]:
        """List the registers that have a value."""
        found: list[str] = []
        start, end = _pack(prefix), _pack(f"{prefix}\U0010ffff")
        while len(found) < most:
            answer = await self._post("kv/range", {"key": start, "range_end": end, "limit": str(_PAGE)})
            rows = answer.get("kvs", [])
            found += [b64decode(row["key"]).decode().removeprefix(_PREFIX) for row in rows if row.get("value")]
            if not answer.get("more"):
                break
            start = b64encode(b64decode(rows[-1]["key"]) + b"\0").decode()
        return found[:most]

    def has_ended(self, session: str) -> bool:  # noqa: ARG002
        """Return False: etcd does not know the processes."""
        return False

    async def begin(self, session: str) -> None:
        """Do nothing."""

    async def end(self, session: str) -> None:
        """Do nothing."""

    async def aclose(self) -> None:
        """Close the connections."""
        await self._http.aclose()


def _pack(key: str) -> str:
    return b64encode(f"{_PREFIX}{key}".encode()).decode()
