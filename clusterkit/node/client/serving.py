"""`ServingNode`: the capabilities that the gateway needs of its node."""

from typing import Protocol

from clusterkit.core.actors.running.host import Host
from clusterkit.services.keyed.classes import ActorClasses
from clusterkit.services.locks.locks import Locks
from clusterkit.services.store.stores import Stores
from clusterkit.services.topics.topics import Topics


class ServingNode(Host, Protocol):
    """A node whose other capabilities are open."""

    store: Stores
    topic: Topics
    locks: Locks
    actors: ActorClasses
