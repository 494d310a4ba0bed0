"""Every error that clusterkit raises.

Errors that programs catch have plain names, and a second base class where users expect one: `CallTimeout` is a
`TimeoutError`, `NodeDown` a `ConnectionError`. The right column says whose fault it is, or what happened::

    ClusterError
    ├─ UsageError (RuntimeError)          you: called at the wrong moment, on the wrong loop, or on a closed node
    │  ├─ NameInUse                       you: an actor of this name is running already
    │  └─ ValueUnreadable                 you: this program lacks the classes of a stored value; has .key
    ├─ ConfigError (ValueError)           you: an invalid option, name or cookie
    │  └─ AddressError                    you: an invalid address
    ├─ ListenError (OSError)              the machine: the port is not available
    ├─ StateError                         the machine: the state directory cannot be used
    ├─ StoreError                         the machine: the file of a store cannot be used; has .reason .executed
    │  └─ ArchiveError                    the archive of a backup is damaged, or cannot be read or written
    ├─ Conflict                           a value in a store has changed since it was read; has .current
    ├─ NoQuorum (TimeoutError)            no majority of a key's copies answered; has .silent .executed
    ├─ LockLost                           this node can no longer prove that it holds a lock
    ├─ LockTimeout (TimeoutError)         a lock was not free in time
    ├─ StaleToken                         a later holder of the lock has written already
    ├─ ProtocolError (ConnectionError)    the peer: bytes that break docs/wire.md
    │  └─ InvalidChecksum                 the peer, or somebody between: a MAC does not match
    ├─ JoinError                          a node refused this one; has .retryable
    │  ├─ JoinTimeout (TimeoutError)      no seed answered in time; the node keeps dialling
    │  ├─ AlreadyInRing (RuntimeError)    you: call leave() first
    │  ├─ AuthFailed (PermissionError)    the cookies differ
    │  │  └─ WrongCertificate             TLS: the certificate is for another name
    │  ├─ WrongRing                       the seed is in another ring
    │  │  └─ WrongDatabase (ConfigError)  the ring has another database than this node
    │  ├─ NotInRing                       the seed is not in a ring yet
    │  ├─ NameConflict                    another live node has this name
    │  ├─ VersionMismatch                 the seed speaks another wire version
    │  ├─ OldIncarnation                  the seed knows a later run of this node
    │  ├─ DialledSelf                     the address is this node's own
    │  ├─ WrongNode                       a node with another name answered
    │  ├─ CrossedDials                    both nodes dialled at once: the other connection is used
    │  ├─ PeerLeaving                     the seed is stopping
    │  └─ PeerFull                        the seed accepts no more links
    ├─ CallError                          a call or cast failed; has .node .target .executed
    │  ├─ CallTimeout (TimeoutError)      no reply before the deadline
    │  ├─ NodeDown (ConnectionError)      the node is down, restarted, leaving or unknown; has .reason
    │  ├─ NoSuchServer (LookupError)      no actor has this name there, or the process has ended
    │  ├─ NoSuchMethod (LookupError)      the actor has no such handler
    │  ├─ ServerDown                      the actor stopped before it replied
    │  ├─ MailboxFull                     the actor's mailbox is full
    │  ├─ CallCycle                       the actor is itself waiting for this call; has .chain
    │  ├─ NotSaved                        an actor by key could not save a change; has .reason
    │  ├─ StateUnreadable                 you: the saved state of an actor by key does not fit its class
    │  ├─ GivenUp                         you: an actor by key keeps crashing
    │  ├─ TooManyActors                   the owner of a key has no room for its actor
    │  ├─ LinkFull                        the outbox to the node is full
    │  ├─ MessageTooLarge (ValueError)    the message is over the receiver's limit
    │  └─ UnsupportedPayload (TypeError)  a value of a type that cannot be sent; has .path
    ├─ RemoteError                        a handler raised an exception type that is unknown here
    ├─ NotConverged (TimeoutError)        members still differed at the deadline
    ├─ NoOffer (LookupError)              no live, healthy node offers the resource; has .missing
    │  └─ OfferTimeout (TimeoutError)     `wait_for` did not find every resource in time
    ├─ PortalDown (ConnectionError)       no Portal answered in time; has .executed
    ├─ SubscriberTooSlow                  the queue of a topic's subscriber is full; only with on_full="disconnect"
    ├─ UnknownKey (LookupError)           the source behind a cache has no such key
    ├─ LoadFailed                         the loader of a cache failed; nothing was cached
    ├─ EmptyRing (LookupError)            a lookup in a hash ring without nodes, or without a live one
    └─ UnknownNode (LookupError)          you: no node or member of that name

``executed`` is ``"no"`` when no handler can have run: the message never left this node, or was refused before a handler
started. A retry is then harmless. Else it is ``"maybe"``: retry only what may safely happen twice.
"""

from typing import Any, Literal

Executed = Literal["no", "maybe"]


class ClusterError(Exception):
    """The base class of all errors of clusterkit."""


class UsageError(ClusterError, RuntimeError):
    """The program called something at the wrong moment, on the wrong loop or on a closed node.

    Nothing was done. Fix the program.
    """


class NameInUse(UsageError):
    """An actor with this name runs on this node already. Nothing was started: choose another name, or stop that actor."""


class ValueUnreadable(UsageError):
    """This program cannot read the stored value of ``key``: a class in it is unknown here, or has changed.

    The value stays as it is, and other keys can be read: ``items(after=error.key)`` continues a listing, and a watch
    continues with its next change.
    """

    key: str = ""

    def __init__(self, message: str, *, key: str = "") -> None:
        super().__init__(message)
        self.key = key


class ConfigError(ClusterError, ValueError):
    """An option, cookie or name is invalid; the message names the value. Nothing was started."""


class AddressError(ConfigError):
    """An address is invalid; the message names the part that is wrong."""


class ListenError(ClusterError, OSError):
    """The address could not be bound: the port is in use, not allowed, or the address is not one of this machine."""


class StateError(ClusterError):
    """The state directory is in use, damaged, of another node, or not writable; the message says which.

    Nothing in it was replaced.
    """


class StoreError(ClusterError):
    """A store cannot read or write its file. The message says why, and what to do; nothing in the file was lost.

    ``reason`` is "in use", "full", "damaged", "unusable", or "format" for a file of a later release. ``executed`` is
    "maybe" if the write may be there when the file is opened again, else "no".
    """

    def __init__(self, message: str, *, reason: str = "unusable", executed: Executed = "no") -> None:
        super().__init__(message)
        self.reason = reason
        self.executed = executed


class ArchiveError(StoreError):
    """The archive of a backup cannot be read or written.

    ``reason`` is "damaged", "full", "unusable", or "format" for an archive of a later release.
    """


class Conflict(ClusterError):
    """The value in the store is not the version that the write was for. Nothing was written.

    ``current`` is the `Item` that is there now: write again with its version, or give up. It is None where the error comes
    from another node: read the item again.
    """

    current: Any = None  # for an error of another node, which is rebuilt without __init__

    def __init__(self, message: str, current: Any = None) -> None:
        super().__init__(message)
        self.current = current


class NoQuorum(ClusterError, TimeoutError):
    """No majority of a key's copies answered in time.

    ``silent`` has the members that did not. ``executed`` is "maybe" if the write may have happened, else "no": give this error
    as ``retry`` to the next `put` or `delete` to do the same write, once.
    """

    silent: tuple[str, ...] = ()  # defaults for an error of another node, which is rebuilt without __init__
    executed: Executed = "maybe"
    request: bytes = b""

    def __init__(
        self, message: str, *, silent: tuple[str, ...] = (), executed: Executed = "no", request: bytes = b""
    ) -> None:
        super().__init__(message)
        self.silent = silent
        self.executed = executed
        self.request = request


class LockLost(ClusterError):
    """This node can no longer prove that it holds a lock. The block that held it was cancelled, or has just ended.

    Another node may be in it now. What the block wrote with its token, and a `Fence`, is right.
    """


class LockTimeout(ClusterError, TimeoutError):
    """A lock was not free in time; the message names its holders. The block did not run."""


class StaleToken(ClusterError):
    """A `Fence` or a store has seen a higher token: a later holder of the lock has written already. Nothing was written."""


class ProtocolError(ClusterError, ConnectionError):
    """The peer sent bytes that the protocol does not allow. The connection is closed.

    ``proven`` is True when the sender has the cookie; else the bytes may come from somebody between.
    """

    def __init__(self, message: str, *, proven: bool = False) -> None:
        super().__init__(message)
        self.proven = proven


class InvalidChecksum(ProtocolError):
    """A MAC does not match: the peer has another cookie, or bytes changed on the way."""


class JoinError(ClusterError):
    """Another node refused this one. Try again later only if ``retryable`` is True."""

    retryable = False


class JoinTimeout(JoinError, TimeoutError):
    """No seed accepted this node in time. It is a ring of one, and keeps dialling."""

    retryable = True


class AlreadyInRing(JoinError, RuntimeError):
    """The node is in a ring already: call ``leave()`` first."""


class AuthFailed(JoinError, PermissionError):
    """The nodes have different cookies: give all nodes the same one."""


class WrongCertificate(AuthFailed):
    """The peer proved the cookie and its name, but its TLS certificate is for another name."""


class WrongRing(JoinError):
    """The seed is in another ring: check the ring id and the seeds."""


class WrongDatabase(WrongRing, ConfigError):
    """The members of the ring have another ``database`` than this node, or only one side has one. It has not joined."""


class NotInRing(JoinError):
    """The seed is not in a ring yet."""

    retryable = True


class NameConflict(JoinError):
    """Another live node of the ring has this name: rename one.

    Also an event of `GossipRing.on`, so that a program which must end can raise what it was given.
    """


class VersionMismatch(JoinError):
    """The seed speaks another version of the wire protocol: upgrade the older node."""


class OldIncarnation(JoinError):
    """The seed knows a later run of this node; ``known`` is its incarnation.

    An older process of this name still runs, or the clock went back.
    """

    def __init__(self, message: str, known: int = 0) -> None:
        super().__init__(message)
        self.known = known


class DialledSelf(JoinError):
    """The dialled address is this node's own."""


class WrongNode(JoinError):
    """A node with another name answered at the address."""


class CrossedDials(JoinError):
    """Both nodes dialled each other at once. Nothing is wrong: the other connection is used."""

    retryable = True


class PeerLeaving(JoinError):
    """The seed is stopping or leaving: try another one."""

    retryable = True


class PeerFull(JoinError):
    """The seed accepts no more links: try another one, or later."""

    retryable = True


class CallError(ClusterError):
    """A call or cast failed.

    ``node`` is the addressed node, ``target`` the actor and its handler, ``executed`` whether the handler may have run.
    """

    node: object = None  # defaults for an error of another node, which is rebuilt without __init__
    target: str = ""
    executed: Executed = "maybe"

    def __init__(self, message: str, *, node: object = None, target: str = "", executed: Executed = "no") -> None:
        super().__init__(message)
        self.node = node
        self.target = target
        self.executed = executed


class CallTimeout(CallError, TimeoutError):
    """No reply came before the deadline.

    ``executed`` is "no" while the message was still on this node and no handler had started, else "maybe".
    """


class NodeDown(CallError, ConnectionError):
    """The other node cannot be reached; ``reason`` is "unknown", "leaving", "restarted", or why its link ended.

    ``executed`` is "maybe" if the message had been sent, else "no". After "restarted", look the actor up again: its
    reference is of the former process.
    """

    def __init__(
        self, message: str, *, node: object = None, target: str = "", executed: Executed = "no", reason: str = "down"
    ) -> None:
        super().__init__(message, node=node, target=target, executed=executed)
        self.reason = reason


class NoSuchServer(CallError, LookupError):
    """No actor has this name on that node, or the process of the reference has ended. Nothing was executed."""


class NoSuchMethod(CallError, LookupError):
    """The actor exports no handler of this name and has no ``handle_call``. Nothing was executed."""


class ServerDown(CallError):
    """The actor stopped, or was stopped, before it replied.

    ``executed`` is "maybe" if the handler had started, else "no".
    """


class MailboxFull(CallError):
    """The actor's mailbox is full. Nothing was executed: try again later, or send less."""


class CallCycle(CallError):
    """The called actor is itself waiting, directly or through others, for this call to finish.

    It could never reply, so nothing was executed. ``chain`` lists the waiting handlers, the first caller first, each as
    ``node/run/serial:turn/name``. Make one of these calls a cast, or the called handler concurrent.
    """

    def __init__(
        self,
        message: str,
        *,
        node: object = None,
        target: str = "",
        executed: Executed = "no",
        chain: tuple[str, ...] = (),
    ) -> None:
        super().__init__(message, node=node, target=target, executed=executed)
        self.chain = chain


class NotSaved(CallError):
    """The handler of an actor by key has run, and its state could not be saved. The next call starts the actor anew.

    ``reason`` is "superseded" if another member had changed the state, or "invalid" if the state is too large or has a
    value that cannot be packed: then the change is not saved. With "unconfirmed" no majority has answered, and it may be.
    """

    reason = "unconfirmed"  # for an error of another node, which is rebuilt without __init__

    def __init__(self, message: str, *, reason: str = "unconfirmed", executed: Executed = "no") -> None:
        super().__init__(message, executed=executed)
        self.reason = reason


class StateUnreadable(CallError):
    """The saved state of an actor by key does not fit its class. It stays as it is: write a ``migrate`` method."""


class GivenUp(CallError):
    """An actor by key has crashed several times, and may not start for a while. Nothing was executed."""


class TooManyActors(CallError):
    """The owner of a key has reached ``max_actors`` or ``max_memory``, and none is idle. Nothing was executed."""


class LinkFull(CallError):
    """The outbox to the node is full: until the deadline, or at once for a cast to a node that cannot be reached.

    Nothing was executed: try again later, or send less.
    """


class MessageTooLarge(CallError, ValueError):
    """The message is larger than its receiver accepts. It was not sent: split it."""


class UnsupportedPayload(CallError, TypeError):
    """A value of a type that cannot be sent; ``path`` leads to it, for example ``args[0]['x']``.

    ``executed`` is "no" for an argument and "maybe" for a result. docs/types.md lists the types.
    """

    def __init__(self, message: str, *, path: str = "", node: object = None, target: str = "") -> None:
        super().__init__(message, node=node, target=target, executed="no")
        self.path = path


class RemoteError(ClusterError):
    """A handler raised an exception of a type that this process does not have.

    ``type_name``, ``text`` and ``traceback_text`` describe the original.
    """

    def __init__(self, type_name: str, text: str, traceback_text: str = "") -> None:
        super().__init__(f"{type_name}: {text}" if text else type_name)
        self.type_name = type_name
        self.text = text
        self.traceback_text = traceback_text


class NotConverged(ClusterError, TimeoutError):
    """Live members did not agree in time; the message names those that differ."""


class NoOffer(ClusterError, LookupError):
    """No live, healthy node offers a resource, as far as this node knows; ``missing`` lists what was looked for."""

    def __init__(self, message: str, missing: tuple[str, ...] = ()) -> None:
        super().__init__(message)
        self.missing = missing


class OfferTimeout(NoOffer, TimeoutError):
    """Some resources were not offered in time; ``missing`` lists them."""


class PortalDown(ClusterError, ConnectionError):
    """No Portal answered in time: none runs at these addresses, or it cannot be reached.

    ``executed`` is "maybe" if a write may have happened, else "no".
    """

    def __init__(self, message: str, *, executed: Executed = "no") -> None:
        super().__init__(message)
        self.executed = executed


class SubscriberTooSlow(ClusterError):
    """The queue of a subscriber with ``on_full="disconnect"`` was full: its subscription has ended."""


class UnknownKey(ClusterError, LookupError):
    """The source behind a cache has no such key. A loader raises this error or `KeyError`."""


class LoadFailed(ClusterError):
    """The loader of a cache failed, here or on the node that owns the key. Nothing was cached: a later `get` loads again.

    The text has the loader's error; on the node that loaded, that error is also the ``__cause__``.
    """


class EmptyRing(ClusterError, LookupError):
    """A lookup in a hash ring that has no nodes, or no live and ready one when that was asked for."""


class UnknownNode(ClusterError, LookupError):
    """The hash ring has no such node, or the ring no such member. Nothing was changed."""
