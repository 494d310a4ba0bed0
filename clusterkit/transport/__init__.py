"""Connections between nodes: TCP and TLS streams, reconnection, and the queue that outlives a connection.

Read `clusterkit.transport.link`, `clusterkit.transport.connection` and `clusterkit.transport.tcp` first.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.transport.tls import TLS as TLS
else:
    __getattr__, __dir__ = lazy_exports(__name__)
