"""Reloads the cookie files and the certificates of a running node when they change.

The files are polled, because web workers cannot use a signal, and because Kubernetes replaces a link to their folder.
A change is read once the files have stayed the same for a whole interval. If they are invalid then, the node logs an
error and keeps its current cookies or certificates.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.transport.secret_files import FileVersions, read_private_cookie
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.core.transport.tls import TLS
from clusterkit.core.wire.proof import prepare_cookies
from clusterkit.errors import ConfigError
from clusterkit.node.settings.node import NodeSettings
from clusterkit.runtime import Tasks, in_thread_or_here

logger = logging.getLogger("clusterkit.node")

T = TypeVar("T")
INTERVAL = 1.0  # seconds between two checks of the files


class Reloader:
    """Polls the cookie files and certificate files of one node, and applies their changes."""

    def __init__(self, settings: NodeSettings, kernel: Kernel, set_cookies: Callable[[Sequence[bytes]], None]) -> None:
        self._kernel = kernel
        self._group = settings.address if settings.is_group else ""
        self._tasks = Tasks(f"node/{kernel.id.name}/reloading")
        if (files := settings.cookie_files) is not None and files.are_regular:
            self._lengths = [version.size - len(b"\r\n") for version in files.versions if version is not None]
            self._tasks.spawn(
                self._follow("cookies", files, partial(self._read_cookies, files), set_cookies), "cookies"
            )
        network = settings.network
        if isinstance(network, TcpNetwork) and (tls := network.tls) and tls.files and tls.files.are_regular:
            self._check_at_start(tls)
            read = partial(self._read_tls, tls, tls.files)
            self._tasks.spawn(self._follow("certificates", tls.files, read, network.set_tls), "certificates")

    async def aclose(self) -> None:
        """Stop following the files."""
        await self._tasks.aclose()

    def _check_at_start(self, tls: TLS) -> None:
        """Warn of an unusable certificate. The node opens anyway, because valid files may follow."""
        if not self._group:  # the valid names depend on the ring, which only a group knows yet
            tls = replace(tls, verify_names=False)
        with suppress(ValueError):  # the program has set `check_hostname`, so a handshake needs a peer
            try:
                tls.check_own(self._kernel.id.name, self._group)
            except ConfigError as error:
                logger.warning("other members may refuse node %s: %s", self._kernel.id.name, error)

    async def _follow(self, what: str, loaded: FileVersions, read: Callable[[], T], use: Callable[[T], None]) -> None:
        name, paths = self._kernel.id.name, loaded.paths
        previous = reported = loaded
        while True:
            await asyncio.sleep(INTERVAL)
            current = await in_thread_or_here(partial(FileVersions.of, paths))
            is_settled, previous = current == previous, current
            if current == loaded or not is_settled:
                continue
            try:
                value = await in_thread_or_here(read)
            except (ConfigError, OSError) as error:  # tried again at each check, because the cause may pass
                if current != reported:
                    logger.error("node %s keeps its %s, because the changed files are invalid: %s", name, what, error)
                reported = current
                continue
            if await in_thread_or_here(partial(FileVersions.of, paths)) == current:
                use(value)
                loaded = current
                logger.info("node %s reloaded its %s from %s", name, what, ", ".join(paths))

    def _read_cookies(self, files: FileVersions) -> list[bytes]:
        """Read the cookie files, and return the distinct cookies. Raises `ConfigError` if a file is invalid.

        A half-written file can still hold a valid cookie, because any 16 bytes are valid. So a file is also refused if
        it has become shorter and does not end with a newline.
        """
        cookies = [read_private_cookie(path, "cookie") for path in files.paths]
        for path, cookie, length in zip(files.paths, cookies, self._lengths, strict=True):
            if len(cookie) < length and Path(path).stat().st_size == len(cookie):
                raise ConfigError(
                    f"{path} seems half-written, because it has become shorter and does not end with a newline."
                    " If it is complete, add one"
                )
        distinct = list(dict.fromkeys(cookies))
        prepare_cookies(distinct)
        self._lengths = [len(cookie) for cookie in cookies]
        return distinct

    def _read_tls(self, former: TLS, files: FileVersions) -> TLS:
        tls = TLS.from_files(*files.paths, verify_names=former.verify_names)
        tls.check_own(self._kernel.id.name, self._group or self._kernel.links.me.ring)
        return tls
