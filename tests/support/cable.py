"""A TCP network that can disconnect one node, without the privileges that network namespaces need."""

import errno
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from clusterkit.core.transport.base import Listener, Stream
from clusterkit.core.transport.tcp import TcpNetwork


class Cable(TcpNetwork):
    """`unplugged` aborts the node's connections, fails its outgoing dials, and ignores incoming connections."""

    def __init__(self) -> None:
        super().__init__()
        self._streams: list[Stream] = []
        self._is_plugged = True

    async def connect(self, host: str, port: int) -> Stream:
        self._check()
        self._streams.append(stream := await super().connect(host, port))
        self._check()
        return stream

    async def listen(self, host: str, port: int, accepted: Callable[[Stream], None]) -> Listener:
        def arrived(stream: Stream) -> None:
            self._streams.append(stream)
            if self._is_plugged:
                accepted(stream)

        return await super().listen(host, port, arrived)

    @contextmanager
    def unplugged(self) -> Iterator[None]:
        self._switch(is_plugged=False)
        try:
            yield
        finally:
            self._switch(is_plugged=True)

    def _check(self) -> None:
        if not self._is_plugged:
            raise OSError(errno.ENETUNREACH, "the cable is unplugged")

    def _switch(self, *, is_plugged: bool) -> None:
        self._is_plugged = is_plugged
        while self._streams:
            self._streams.pop().abort()
