"""Actors by key: one actor for each key in the cluster, with saved state and alarms (docs/guides/actors-by-key.md).

Read `clusterkit.keyed.sender`, `clusterkit.keyed.holder` and `clusterkit.keyed.running.activation` first.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.keyed.actors import Actors as Actors
else:
    __getattr__, __dir__ = lazy_exports(__name__)
