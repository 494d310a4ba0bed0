"""Keys and values for programs in any language: `Portal` serves them over TCP, and `PortalClient` uses them from Python.

docs/guides/portal.md shows how to run a Portal and how to write clients; portal.proto in this folder has the protocol.

To read the code, start with `server`, `session` and `keys`.
"""

from clusterkit.portal.client import PortalChanges as PortalChanges
from clusterkit.portal.client import PortalClient as PortalClient
from clusterkit.portal.items import PortalItem as PortalItem
from clusterkit.portal.keys import PortalKeys as PortalKeys
from clusterkit.portal.keys import StoreKeys as StoreKeys
from clusterkit.portal.server import Portal as Portal
