"""The node's side of ``clusterkit store export`` and ``import``. The archive itself stays with the client.

An export stays open on the node between two requests of its client. An import keeps no state here.
"""

from collections.abc import AsyncGenerator, Mapping
from math import isfinite
from typing import Any, Final, NamedTuple

from clusterkit.errors import ConfigError, MailboxFull, UsageError
from clusterkit.node.admin.arguments import show
from clusterkit.runtime import entropy, now
from clusterkit.services.store.backup.archive import Block, pack_block, unpack_block
from clusterkit.services.store.stores import Stores

OPTIONS: Final[Mapping[str, tuple[str, ...]]] = {
    "export": ("export",),
    "import_check": ("stores", "largest", "needs_locks"),
    "import_block": ("block", "created", "keep_existing", "locks"),
    "import_finish": ("stores",),
}
"""The commands, each with its options."""

_MAX_EXPORTS = 16
_IDLE = 60.0  # seconds without a request after which a new export may replace this one


class _Export(NamedTuple):
    blocks: AsyncGenerator[Block]
    asked_at: float


class BackupCommands:
    """Runs the backup commands. Each command in `OPTIONS` is a method of the same name."""

    def __init__(self, stores: Stores) -> None:
        self._stores = stores
        self._exports: dict[int, _Export] = {}  # exports that are waiting for their next request

    async def export(self, export: Any) -> dict[str, Any]:
        """Return the next block of the export whose number is ``export``, together with that number.

        If ``export`` is None, start a new export and return its first block.
        """
        if export is None:
            await self._end_exports(now() - _IDLE)
            if len(self._exports) >= _MAX_EXPORTS:
                raise MailboxFull(f"this node has {_MAX_EXPORTS} unfinished exports: try again in a minute")
            export, blocks = int.from_bytes(entropy(6)), self._stores.backup_source.blocks()
        elif isinstance(export, int) and export in self._exports:
            blocks = self._exports.pop(export).blocks
        else:
            raise UsageError("this export has expired, or the node was restarted: start it again")
        block = await anext(blocks)
        if block.kind == "end":
            await blocks.aclose()
        else:
            self._exports[export] = _Export(blocks, now())
        return {"export": export, "block": pack_block(block)}

    async def import_check(self, stores: Any, largest: Any, needs_locks: Any) -> dict[str, Any]:
        """Raise an error if this cluster cannot import an archive, and otherwise return `Accepted` as a dict."""
        if not (isinstance(stores, list) and all(isinstance(pair, list) and len(pair) == 2 for pair in stores)):
            raise ConfigError(f"stores is {show(stores)}: it must be a list of [name, replica count] pairs")
        if not isinstance(largest, int):
            raise ConfigError(f"largest is {show(largest)}: it must be a number of bytes")
        pairs = [(name, copies) for name, copies in stores]
        return (await self._stores.backup_target.check(pairs, largest, needs_locks=bool(needs_locks)))._asdict()

    async def import_block(self, block: Any, created: Any, keep_existing: Any, locks: Any) -> dict[str, Any]:
        """Write one block of an archive to the stores, and return the result of the write as a dict."""
        if not (isinstance(created, float) and isfinite(created)):
            raise ConfigError(f"created is {show(created)}: it must be a Unix time")
        try:
            rows = unpack_block(block)
        except (TypeError, ValueError) as error:
            raise ConfigError(f"invalid block: {error}") from error
        target = self._stores.backup_target
        return (await target.write(rows, created, keep_existing=bool(keep_existing), locks=bool(locks)))._asdict()

    async def import_finish(self, stores: Any) -> dict[str, None]:
        """Finish an import."""
        if not (isinstance(stores, list) and all(isinstance(name, str) for name in stores)):
            raise ConfigError(f"stores is {show(stores)}: it must be a list of names")
        await self._stores.backup_target.finish(stores)
        return {}

    async def _end_exports(self, asked_until: float) -> None:
        ended = [number for number, export in self._exports.items() if export.asked_at <= asked_until]
        for export in [self._exports.pop(number) for number in ended]:
            await export.blocks.aclose()

    async def aclose(self) -> None:
        """Close all exports."""
        await self._end_exports(now())
