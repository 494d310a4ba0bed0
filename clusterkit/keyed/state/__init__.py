"""Loads and saves the state of an actor. Read `actor_state` and `saving` first."""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:  # this package was once a module with these names
    from clusterkit.keyed.state.actor_state import ActorState as ActorState
    from clusterkit.keyed.state.actor_state import Capture as Capture
    from clusterkit.keyed.state.actor_state import OnSaved as OnSaved
    from clusterkit.keyed.state.actor_state import Persistence as Persistence
else:
    __getattr__, __dir__ = lazy_exports(__name__)
