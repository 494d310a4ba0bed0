"""Logical clocks for versioning state. They can be used without a node (docs/reference/clocks.md).

Read `clusterkit.clocks.vector`, `clusterkit.clocks.dotted` and `clusterkit.clocks.hybrid` first.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.clocks.dotted import DottedVersionVectorSet as DottedVersionVectorSet
    from clusterkit.clocks.hybrid import HybridClock as HybridClock
    from clusterkit.clocks.vector import Causality as Causality
    from clusterkit.clocks.vector import VectorClock as VectorClock
else:
    __getattr__, __dir__ = lazy_exports(__name__)
