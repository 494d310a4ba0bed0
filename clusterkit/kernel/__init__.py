"""The network kernel: it routes calls and casts to mailboxes, on this node and on others.

Read `clusterkit.kernel.kernel`, `clusterkit.kernel.inbound` and `clusterkit.kernel.mailbox` first.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.kernel.events import ActorStopped as ActorStopped
    from clusterkit.kernel.events import DeadLetter as DeadLetter
    from clusterkit.kernel.events import LinkDown as LinkDown
    from clusterkit.kernel.events import LinkUp as LinkUp
    from clusterkit.kernel.events import Refused as Refused
    from clusterkit.kernel.events import StoreConflict as StoreConflict
    from clusterkit.kernel.events import StoreDataLoss as StoreDataLoss
    from clusterkit.kernel.listeners import EventStream as EventStream
    from clusterkit.kernel.mailbox import From as From
    from clusterkit.kernel.mailbox import Mailbox as Mailbox
    from clusterkit.kernel.monitors import Monitor as Monitor
    from clusterkit.kernel.telemetry import Telemetry as Telemetry
    from clusterkit.kernel.turns import deadline as deadline
else:
    __getattr__, __dir__ = lazy_exports(__name__)
