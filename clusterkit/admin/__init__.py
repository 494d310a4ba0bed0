"""The command line's requests to a node, and a client that sends them (docs/operations/command-line.md).

Read `clusterkit.admin.server`, `clusterkit.admin.client` and `clusterkit.admin.status.report` first.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.admin.client import Client as Client
else:
    __getattr__, __dir__ = lazy_exports(__name__)
